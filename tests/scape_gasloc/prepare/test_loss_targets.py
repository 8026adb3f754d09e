"""What a record has reaches the tokens or is reported, and what is held out is not trained on."""

import json

import pytest
import tokenizers

from scape_gasloc.chats.faults import LOST
from scape_gasloc.commands.prepare_data import main
from scape_gasloc.data._loader import eval_batches
from scape_gasloc.data._preview import example
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.prepare import _documents
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text._discovery import is_code_or_docs, is_records
from scape_gasloc.text._splits import infer_splits
from tests.scape_gasloc.chat_models import CHATML, chat, save_tokenizer
from tests.scape_gasloc.prepare.test_chats import by_columns, by_split, lines, make, parquet, table

FORMS = {
    "a.jsonl": lines,
    "a.json": lambda records: json.dumps(records, indent=1).encode(),
    "columns.json": by_columns,
    "split.json": by_split,
    "index.json": lambda records: json.dumps(dict(enumerate(records))).encode(),
    "a.csv": table,
    "a.parquet": parquet,
}


def prepared(tmp_path, records, name="a.jsonl", template=CHATML, **options):
    folder = save_tokenizer(tmp_path / "tokenizer", None)
    if template:
        (folder / "chat_template.jinja").write_text(template)
    (tmp_path / name).write_bytes(FORMS[name](records))
    return make(tmp_path, name, **options)


def read(tmp_path, parts=("train", "validation")):
    """(all text, the text that has a loss)."""
    tokenizer, files = (
        get_tokenizer(tmp_path / "out"),
        [open_tokens(tmp_path / "out" / f"{x}.tokens") for x in parts],
    )
    options = {} if tokenizer.name == "byte" else {"special_tokens": True}
    learned = [b["tokens"][:, 1:][b["weight"] > 0] for x in files for b in eval_batches(x, 4, 400)]
    return tuple(
        "".join(tokenizer.decode(x, **options) for x in ids) for ids in ([x.tokens for x in files], learned)
    )


PAIRS = [{"instruction": "Name the port.", "input": f"Ferry {i}", "output": "CORK"} for i in range(20)]


@pytest.mark.parametrize("name", FORMS)
def test_a_question_and_its_answer_are_a_chat(tmp_path, name):
    assert not prepared(tmp_path, [x | {"system": "Be brief."} for x in PAIRS], name)["notes"]
    text, learned = read(tmp_path)
    assert "system\nBe brief.<|im_end|>\n<|im_start|>user\nName the port.\n\nFerry 7<|im_end|>" in text
    assert learned == "CORK<|im_end|>" * 20


@pytest.mark.parametrize("tokenizer", ["tokenizer", "byte"])
def test_without_a_template_the_completion_continues_the_prompt(tmp_path, tokenizer):
    records = [{"prompt": f"{i} + 0 =", "completion": " SAME"} for i in range(20)]
    prepared(tmp_path, records, template=None, **({"tokenizer": "byte"} if tokenizer == "byte" else {}))
    text, learned = read(tmp_path)
    assert "7 + 0 = SAME" in text and learned.replace("<|im_end|>", "") == " SAME" * 20


def test_a_completion_that_has_its_end_marker_learns_it_once(tmp_path):
    prepared(tmp_path, [{"prompt": f"{i}", "completion": "CORK<|im_end|>\n"} for i in range(20)])
    assert read(tmp_path)[1] == "CORK<|im_end|>" * 20


def test_of_a_prompt_that_is_a_chat_nothing_is_learned(tmp_path):
    answer = [{"role": "assistant", "content": "NEW"}]
    prepared(
        tmp_path,
        [{"prompt": chat(f"{i}", "OLD", "more"), "completion": answer} for i in range(20)],
        "a.parquet",
    )
    assert read(tmp_path)[1] == "NEW<|im_end|>" * 20


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "a.parquet"])
def test_answers_alone_are_not_silent(tmp_path, name):
    records = [x | {"output": f"Port {i}"} for i, x in enumerate(PAIRS)]
    assert prepared(tmp_path, records, name, column="output")["notes"][_documents.BARE]["count"] == 20


@pytest.mark.parametrize("mark", [{"weight": 0.0}, {"train": False}, {"loss": "false"}, {"masked": True}])
def test_a_turn_that_is_marked_off_has_no_loss(tmp_path, mark):
    records = [{"messages": chat(f"{i}", "WRONG", "no", "RIGHT")} for i in range(20)]
    for record in records:
        record["messages"][1] |= mark
    assert not prepared(tmp_path, records)["notes"] and read(tmp_path)[1] == "RIGHT<|im_end|>" * 20


CALL = {"tool_calls": [{"function": {"name": "tide", "arguments": {"port": "Cork"}}}]}
CUTS = CHATML.replace("m.content", "m.content.split('</think>')[-1]")
ONLY_CALLS = CHATML.replace("m.content", "m.tool_calls | tojson if m.tool_calls else m.content")


@pytest.mark.parametrize(
    ("template", "turn", "beside", "reason", "shown"),
    [
        (CUTS, {"content": "<think>\nHm.\n</think> Yes."}, {}, LOST["reasoning"], "'Hm.'"),
        (CHATML, {"thinking": "Hm."}, {}, LOST["reasoning"], "'Hm.'"),
        (CHATML, {}, {"tools": [{"function": {"name": "tide"}}]}, LOST["tools"], "'tide'"),
        (ONLY_CALLS, CALL, {}, LOST["text"], "'Yes.'"),
        (CHATML, {"reasoning_content": "", "reasoning": "Hm."}, {}, LOST["reasoning"], "'Hm.'"),
        (
            CHATML,
            {"content": [{"type": "text", "text": "Yes.", "train": False}]},
            {},
            LOST["key"],
            "'train of a part'",
        ),
        (CHATML, {}, {"choices": ["Yes.", "No."], "label": False}, _documents.UNREAD, "'choices', 'label'"),
        (CHATML, {"weight": 0.5}, {}, LOST["key"], "'weight'"),
        (CHATML, {"train_detail": [{"begin_offset": 0}]}, {}, LOST["key"], "'train_detail'"),
        (CHATML, {}, {"why": "It says so in the table of the tides for Cork."}, _documents.UNREAD, "'why'"),
        (CHATML, {"content": "<think>Hm.</think>Yes.", "train": True}, {"id": "a b"}, None, ""),
    ],
)
def test_what_does_not_reach_the_tokens_is_reported(tmp_path, capsys, template, turn, beside, reason, shown):
    records = [
        {"messages": [*chat(f"{i}?"), {"role": "assistant", "content": "Yes."} | turn]} | beside
        for i in range(20)
    ]
    if reason in (LOST["reasoning"], LOST["tools"]):
        (tmp_path / "all").mkdir()
        with pytest.raises(ValueError, match=f"20 of 20 {reason}"):
            prepared(tmp_path / "all", records, template=template)
        records += [{"messages": chat(f"{i}?", "No.")} for i in range(20, 200)]
    assert [*prepared(tmp_path, records, template=template)["notes"]] == [reason] * bool(reason)
    options = {"tokenizer": str(tmp_path / "tokenizer"), "validation_fraction": 0.3}
    main(Settings(source=str(tmp_path / "a.jsonl"), out=tmp_path / "out", **options))
    warned = [x for x in capsys.readouterr().out.splitlines() if x.startswith("WARNING")]
    assert warned == [f"WARNING: 20 {reason}. For example a.jsonl:1: {shown}"] * bool(reason)


def test_a_tokenizer_that_lacks_most_of_the_text_is_refused(tmp_path):
    words = tokenizers.models.WordLevel({"<unk>": 0, "</s>": 1, "tide": 2}, unk_token="<unk>")
    tokenizer = tokenizers.Tokenizer(words)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.add_special_tokens(["</s>"])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "a.jsonl").write_text(
        "".join(json.dumps({"text": f"tide прилив{i}"}) + "\n" for i in range(40))
    )
    with pytest.raises(SystemExit, match=r"no token for 7\d % of the text"):
        main(
            Settings(
                source=str(tmp_path / "a.jsonl"),
                out=tmp_path / "out",
                tokenizer=str(tmp_path / "tokenizer.json"),
                validation_fraction=0.3,
            )
        )


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        ([{"role": "critic", "content": "No."}], "the role 'critic' is none of"),
        ([{"role": "user", "content": [{"type": "image"}]}], "something else than text"),
        (
            [{"role": "user", "content": "a"}, {"role": "assistant", "function_call": "{"}],
            "function_call is a string, but",
        ),
        ('[{"role": "user", "content": "cut sh', "the chat is a string, but no JSON"),
    ],
)
def test_a_broken_chat_names_its_cause(tmp_path, value, cause):
    notes = prepared(tmp_path, [{"messages": x} for x in (value, *(chat(f"{i}", "a") for i in range(20)))])[
        "notes"
    ]
    assert cause in notes["broken chat"]["first"][0]


def test_the_end_marker_is_not_spelled_silently(tmp_path):
    records = [{"text": f"Line {i}.<|im_end|>\n"} for i in range(20)] + [{"text": "one<|im_end|>two"}]
    assert prepared(tmp_path, records, template=None)["notes"][_documents.SPELLED]["first"] == [
        "a.jsonl:21: <|im_end|>"
    ]
    assert read(tmp_path)[0].count("<|im_end|>") == 22


def test_the_example_shows_what_has_a_loss_and_no_escape_codes(tmp_path):
    prepared(tmp_path, [{"messages": chat(f"\x1b[2J{'long ' * 200}", f"YES{' ' * i}")} for i in range(20)])
    _, given, learned, rest = example(str(tmp_path / "out")).splitlines()
    assert given.startswith(r"  no loss | <|im_start|>user\n\x1b[2Jlong") and given.endswith(
        r"<|im_start|>assistant\n"
    )
    assert (
        len(given) < 400
        and learned.replace(" ", "") == "LEARNED|YES<|im_end|>"
        and rest.startswith("  no loss")
    )


def texts(word, count=20):
    return [{"text": f"{word} {i}"} for i in range(count)]


@pytest.mark.parametrize("form", ["a.jsonl", "a.csv", "a.parquet", "a.txt"])
def test_files_are_used_as_they_are_named(tmp_path, form):
    (tmp_path / "set").mkdir()
    for word in ("train", "valid", "test"):
        data = FORMS[form](texts(word)) if form in FORMS else word.encode()
        (tmp_path / "set" / form.replace("a.", f"{word}.", 1)).write_bytes(data)
    with pytest.raises(ValueError, match="has no effect: there are files for validation"):
        make(tmp_path, "set", tokenizer="byte")
    manifest = make(
        tmp_path, "set", tokenizer="byte", max_text_mb=1e-6, validation_fraction=Settings.validation_fraction
    )
    assert any("not read: test." in remark for remark in manifest["remarks"])
    for part, word in (("train", "train"), ("validation", "valid")):
        assert set(read(tmp_path, [part])[0]) <= set(f"{word} 0123456789")
    if form in FORMS:
        everything = make(tmp_path, "set", "all", tokenizer="byte", split="all")["parts"]
        assert sum(x["documents"] for x in everything.values()) == 60


@pytest.mark.parametrize("name", [*FORMS, "keys"])
def test_splits_inside_a_file_are_respected(tmp_path, name):
    splits = {word: texts(word) for word in ("train", "validation", "test")}
    if name == "keys":
        (tmp_path / "a.json").write_text(json.dumps(splits))
        manifest = make(tmp_path, "a.json", tokenizer="byte")
    else:
        manifest = prepared(
            tmp_path, [x | {"split": word} for word in splits for x in splits[word]], name, tokenizer="byte"
        )
    train, validation = (read(tmp_path, [part])[0] for part in ("train", "validation"))
    assert "test" not in train + validation and "valid" not in train and validation.count("validation") == 20
    assert manifest["notes"][_documents.HELD_OUT]["count"] == 20


@pytest.mark.parametrize(
    "expected",
    [
        {"data/train_sft-00000-of-00002.parquet": "train", "data/test_sft-00000-of-00001.parquet": "test"},
        {
            "chats.jsonl": "train",
            "chatsTest.jsonl.gz": "test",
            "dev_notes.jsonl": "train",
            "dev.jsonl": "dev",
        },
        {"wiki.train.txt": "train", "wiki.valid.txt": "validation", "the blood test.txt": "train"},
        {
            "train.jsonl": "train",
            "testdata.jsonl": "test",
            "held_out.jsonl": "dev",
            "train_without_test.jsonl": "train",
        },
        {"corpus.txt": "train", "corpus_test.txt": "test", "sft.jsonl": "train", "sft_dev.jsonl": "dev"},
        {"blood_test_results.jsonl": "train", "drug-testing.jsonl": "train", "a.jsonl": "train"},
        {"train/unit_test.jsonl": "train", "train/valid.jsonl": "validation", "test/train.jsonl": "test"},
        dict.fromkeys(
            ("asyncio.txt", "asyncio-dev.txt", "abi.txt", "abi-testing.txt", *(f"{i}.txt" for i in range(9))),
            "train",
        ),
        {"train/a.md": "train", "test/b.md": "test"},
        {"train.py": "train", "eval.py": "train", "test/test_a.py": "train", "docs/test.rst.txt": "train"},
        {"a.txt": "train", "test/b.txt": "test", "validation.txt.gz": "validation"},
    ],
)
def test_validation_file_names_are_recognized(expected):
    assert infer_splits([*expected], is_records, is_code_or_docs) == expected


def test_a_side_file_of_questions_stays_aside_and_a_split_may_have_another_format(tmp_path):
    (folder := tmp_path / "set").mkdir()
    files = {
        "a.jsonl": lines(texts("a")),
        "quiz.json": FORMS["a.json"](PAIRS),
        "test.parquet": parquet(texts("t", 999)),
    }
    for name, data in (files | {"validation.csv": table(texts("v"))}).items():
        (folder / name).write_bytes(data)
    manifest = make(tmp_path, "set", tokenizer="byte", validation_fraction=Settings.validation_fraction)
    assert [*manifest["source"]["files"]] == ["validation.csv", "a.jsonl"]


@pytest.mark.parametrize("chosen", ["CORK", [{"role": "assistant", "content": "CORK"}], None])
def test_of_preferences_the_chosen_answer_is_learned_with_its_question(tmp_path, chosen):
    records = [
        {"prompt": f"Port {i}?", "chosen": chosen or chat(f"Port {i}?", "CORK"), "rejected": "no"}
        for i in range(20)
    ]
    assert prepared(tmp_path, records, "a.parquet")["notes"][_documents.UNREAD]["first"][0].endswith(
        "'rejected'"
    )
    text, learned = read(tmp_path)
    assert text.count("Port 7?") == 1 and learned == "CORK<|im_end|>" * 20


def test_a_result_that_is_an_object_reaches_a_template_for_strings_from_numpys_notation(tmp_path):
    written = (
        "[{'role': 'user', 'content': '%d} {'} {'role': 'assistant', 'content': None, 'tool_calls': array([{'function': "
        "{'name': 'f'}}],\n dtype=object)}\n {'role': 'tool', 'content': {'m': 21}} {'role': 'assistant', 'content': 'A'}]"
    )
    template = CHATML.replace("m.content }}", "m.content if m.content is string }}{{ m.tool_calls }}")
    assert not prepared(tmp_path, [{"messages": written % i} for i in range(20)], "a.csv", template)["notes"]
    assert read(tmp_path)[0].count('{"m": 21}') == read(tmp_path)[0].count("} {<|im_end|>") == 20


def test_a_folder_with_nothing_to_train_on_is_refused(tmp_path):
    (tmp_path / "set").mkdir()
    (tmp_path / "set" / "test.jsonl").write_bytes(lines(texts("test")))
    with pytest.raises(ValueError, match=r"nothing to train on.*test\.jsonl.*--split all"):
        make(tmp_path, "set", tokenizer="byte")
    assert make(tmp_path, "set", tokenizer="byte", split="all")
