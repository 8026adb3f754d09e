"""Chats from files to batches: every form gives the same tokens, and the loss is on the assistant's turns."""

import csv
import gzip
import io
import json
import re

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from scape_gasloc.data import mixture
from scape_gasloc.data._loader import eval_batches, make_loader
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.prepare._auto_tokenize import tokenize_cached
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text import _sources
from tests.scape_gasloc.chat_models import BOS, chat, save_chats, save_tokenizer


@pytest.fixture
def chats(tmp_path):
    save_tokenizer(tmp_path / "tokenizer")
    return save_chats(tmp_path / "chats.jsonl", 20)


def make(tmp_path, source="chats.jsonl", out="out", should_stop=lambda: False, **options):
    options = {"tokenizer": str(tmp_path / "tokenizer"), "validation_fraction": 0.3, "workers": 1} | options
    return prepare(
        Settings(source=str(tmp_path / source), out=tmp_path / out, **options), should_stop=should_stop
    )


def lines(records):
    return "".join(json.dumps(record) + "\n" for record in records).encode()


def shared(messages):
    return [
        {"from": {"user": "human", "assistant": "gpt"}[x["role"]], "value": x["content"]} for x in messages
    ]


def parquet(records):
    sink = pyarrow.BufferOutputStream()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), sink)
    return sink.getvalue().to_pybytes()


def table(records):
    writer = csv.DictWriter(text := io.StringIO(), records[0])
    writer.writeheader(), writer.writerows(records)
    return text.getvalue().encode()


def by_columns(records):
    """As pandas writes JSON by default."""
    return json.dumps({key: {str(i): x[key] for i, x in enumerate(records)} for key in records[0]}).encode()


def by_split(records):
    return json.dumps({"columns": [*records[0]], "data": [[*x.values()] for x in records]}).encode()


def with_history(messages):
    first, answer, question, last = (x["content"] for x in messages)
    return {"instruction": question, "input": "", "output": last, "history": [[first, answer]]}


def in_parts(messages):
    return [x | {"content": [{"type": "text", "text": x["content"]}]} for x in messages]


FORMS = {
    "sharegpt.json": lambda chats: json.dumps(
        [{"id": 1, "conversations": shared(x)} for x in chats], indent=1
    ).encode(),
    "inside.json": lambda chats: json.dumps({"data": [{"messages": x} for x in chats]}).encode(),
    "sharegpt.jsonl.gz": lambda chats: gzip.compress(lines({"conversations": shared(x)} for x in chats)),
    "bare.jsonl": lines,
    "parts.jsonl": lambda chats: lines({"messages": in_parts(x)} for x in chats),
    "messages.parquet": lambda chats: parquet([{"source": "x", "messages": x} for x in chats]),
    "strings.parquet": lambda chats: parquet([{"messages": json.dumps(x)} for x in chats]),
    "strings.jsonl": lambda chats: lines({"messages": json.dumps(x)} for x in chats),
    "as_text.jsonl": lambda chats: lines({"text": json.dumps({"messages": x})} for x in chats),
    "python.csv": lambda chats: table([{"id": 1, "Conversations": shared(x)} for x in chats]),
    "columns.json": lambda chats: by_columns([{"id": 1, "messages": x} for x in chats]),
    "split.json": lambda chats: by_split([{"id": 1, "messages": x} for x in chats]),
    "history.json": lambda chats: json.dumps([*map(with_history, chats)]).encode(),
    "history.parquet": lambda chats: parquet([*map(with_history, chats)]),
    "sharegpt.parquet": lambda chats: parquet([{"conversations": shared(x)} for x in chats]),
}


@pytest.mark.parametrize("name", FORMS)
def test_every_form_gives_the_same_tokens(tmp_path, chats, name):
    (tmp_path / name).write_bytes(FORMS[name](chats))
    assert make(tmp_path, name, "other")["parts"] == make(tmp_path)["parts"]


def test_a_downloaded_folder_means_its_chats_and_not_its_readme(tmp_path, chats):
    (tmp_path / "set").mkdir()
    (tmp_path / "set" / "README.md").write_text("# Chats" * 9999)
    (tmp_path / "set" / "info.json").write_text('{"rows": 20}')
    (tmp_path / "set" / "data.json").write_bytes(FORMS["sharegpt.json"](chats))
    assert make(tmp_path, "set")["remarks"] == [
        "Read 1 of 3 files (data.json). Passed over: 1 of .json, 1 of .md."
    ]


@pytest.mark.parametrize("length", [7, 50, 200, 10_000])
def test_each_answer_token_counts_once_and_sees_its_chat(tmp_path, chats, length):
    manifest, tokenizer = make(tmp_path), get_tokenizer(tmp_path / "out")
    tokens = open_tokens(tmp_path / "out" / "train.tokens")
    starts, texts = open_documents(tokens), [*map(tokenizer.template.render, chats)]
    assert tokenizer.decode(tokens.tokens[: starts[1] - 1], special_tokens=True) in texts
    batches = list(eval_batches(tokens, 1, length))
    answers = np.concatenate([x["tokens"][:, 1:][x["weight"] > 0] for x in batches])
    assert len(answers) == manifest["parts"]["train"]["answer_tokens"] and all(
        x["weight"].any() for x in batches
    )
    turns = tokenizer.decode(answers, special_tokens=True).split("<|im_end|>")
    assert turns[1::2] == ["YOU ARE WELCOME"] * (len(starts) - 1) and all(
        x.startswith("IT IS") for x in turns[:-1:2]
    )
    # The token that ends documents also ends each of the four turns.
    for batch in batches if length >= 200 else ():
        inputs, documents = batch["tokens"][0, :-1], batch["documents"][0]
        for number in np.unique(documents[batch["weight"][0] > 0]):
            seen = tokenizer.decode(inputs[documents == number], special_tokens=True)
            assert any(seen.startswith(text[:-11]) for text in texts)


def test_tools_weights_and_the_columns_beside_a_chat_are_read_from_any_format(tmp_path):
    folder = save_tokenizer(tmp_path / "tokenizer")
    (folder / "chat_template.jinja").write_text(
        "{{ tools | tojson }}{% for m in messages %}{{ m.role }}:{{ m.content }}{% for call in m.tool_calls %}"
        "{{ call.function.arguments | tojson }}{% endfor %}<|im_end|>{% endfor %}"
    )

    def record(i, arguments):
        wrong, call = {"weight": 0}, {"content": None, "tool_calls": [{"function": {"arguments": arguments}}]}
        turns = [x | more for x, more in zip(chat("a", "WRONG", "b", ""), ({}, wrong, {}, call), strict=True)]
        return {"messages": turns, "system": f"pirate {i}", "tools": '["sum"]'}

    (tmp_path / "chats.jsonl").write_bytes(lines(record(i, json.dumps({f"k{i}": 1})) for i in range(20)))
    table = [record(i, {f"k{i}": 1}) for i in range(20)]
    (tmp_path / "chats.parquet").write_bytes(parquet(table))
    assert make(tmp_path)["parts"] == make(tmp_path, "chats.parquet", "other")["parts"]
    batch = next(iter(eval_batches(open_tokens(tmp_path / "out" / "train.tokens"), 1, 100)))
    decode = get_tokenizer(folder).decode
    assert decode(batch["tokens"][0]).startswith('["sum"]system:pirate')
    assert re.fullmatch(r'{"k\d+": 1}', decode(batch["tokens"][0, 1:][batch["weight"][0] > 0]))
    with pytest.raises(ValueError, match=r"chats.jsonl:1: it leaves out tool calls"):
        make(tmp_path, out="third", tokenizer=str(save_tokenizer(tmp_path / "without")))


def test_chats_mix_with_plain_text(tmp_path, chats):
    (tmp_path / "text.jsonl").write_bytes(lines({"text": f"~~~~ {i} ~~~~"} for i in range(40)))
    make(tmp_path), make(tmp_path, "text.jsonl", "plain")
    files = [open_tokens(tmp_path / name / "train.tokens") for name in ("out", "plain")]
    with make_loader(mixture(files, [1, 1]), global_batch=8, length=60, seed=0) as loader:
        batch = next(loader)
    decode = get_tokenizer(tmp_path / "out").decode
    rows = [
        (decode(x), decode(x[weight > 0]))
        for x, weight in zip(batch["tokens"][:, 1:], batch["weight"], strict=True)
    ]
    assert sum("~" in whole for whole, _ in rows) == 4
    assert all(
        counted == whole if "~" in whole else counted == counted.upper() != whole for whole, counted in rows
    )


def test_a_stopped_preparation_continues_to_the_same_files(tmp_path, chats, monkeypatch):
    whole = make(tmp_path)
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 600)
    assert make(tmp_path, out="stopped", should_stop=lambda: True) is None
    assert make(tmp_path, out="stopped")["parts"] == whole["parts"]


def test_chats_that_teach_nothing_are_named(tmp_path):
    save_tokenizer(tmp_path / "tokenizer", "inst", end="</s>")
    wrong = [
        chat("alone"),
        chat("a", "b")[::-1],
        [*chat("a", "b"), {"content": "no role"}],
        [],
        chat("a", "\ud800"),
    ]
    good = [chat("a", str(i)) for i in range(20)]
    (tmp_path / "chats.jsonl").write_bytes(lines({"messages": x} for x in wrong + good))
    assert {reason: note["first"] for reason, note in make(tmp_path)["notes"].items()} == {
        "chat without an answer": ["chats.jsonl:1"],
        "refused by the chat template": ["chats.jsonl:2: Roles must alternate"],
        "broken chat": ["chats.jsonl:3: a turn has no role"],
        "empty": ["chats.jsonl:4"],
        "repaired": ["chats.jsonl:5"],
    }


@pytest.mark.parametrize("tokenizer", ["byte", "train:300"])
def test_chats_need_a_template(tmp_path, chats, tokenizer):
    with pytest.raises(ValueError, match=r"A chat needs the chat template.*--tokenizer of a chat model"):
        make(tmp_path, tokenizer=tokenizer)


def test_chats_without_their_prompts_are_refused_and_a_restart_leaves_no_template(tmp_path, chats):
    make(tmp_path)
    (tmp_path / "out" / "train.prompts").unlink()
    with pytest.raises(ValueError, match=r"holds chats, but train\.prompts"):
        make_loader(open_tokens(tmp_path / "out" / "train.tokens"), global_batch=1, length=8, seed=0)
    make(tmp_path, column="content", source=save_turns(tmp_path, chats), tokenizer="train:260", restart=True)
    assert get_tokenizer(tmp_path / "out").template is None and not list((tmp_path / "out").glob("*.prompts"))


def save_turns(tmp_path, chats):
    (tmp_path / "turns.json").write_text(
        json.dumps({"messages": [turn for turns in chats for turn in turns]})
    )
    return "turns.json"


def test_one_book_is_prepared_for_a_run(tmp_path):
    """Its end is held out, it begins as the model expects, and a changed book does not replace the tokens of a run."""
    folder = save_tokenizer(tmp_path / "tokenizer", None, end="</s>", adds_first=True)
    book, text = tmp_path / "book.txt", "".join(f"Line {i} of the book.\n" for i in range(400))
    book.write_text(text)

    def again():
        return tokenize_cached(str(book), str(folder), str(tmp_path / "cache"), lambda *_: None, "model")[0]

    out = again()
    parts = [open_tokens(out / f"{part}.tokens").tokens for part in ("train", "validation")]
    train, validation = map(get_tokenizer(out).decode, parts)
    assert (
        train + validation == text and validation.startswith("Line 380") and parts[0][0] == parts[1][0] == BOS
    )
    assert again() == out
    book.write_text(text.upper())
    assert again() != out and (out / "manifest.json").exists()
