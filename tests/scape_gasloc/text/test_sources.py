"""Which files a source consists of, and what a preparation says and keeps when the text is not what was expected."""

import json
import pathlib

import datasets
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from scape_gasloc.prepare import _diagnostics
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text import _sources
from tests.scape_gasloc.prepare.test_prepare import (
    TEXTS,
    all_texts,
    contents,
    lines,
    open_files,
    run,
    values,
    write,
)


@pytest.mark.parametrize(
    "kind",
    [
        pa.string(), pa.large_string(), pa.string_view(), pa.binary(), pa.large_binary(), pa.binary_view(),
        pa.dictionary(pa.int32(), pa.string()),
    ],
    ids=str,
)  # fmt: skip
def test_text_in_any_column_of_strings_is_read(tmp_path, kind):
    column = pa.array(TEXTS, pa.string()).cast(kind)
    pq.write_table(
        pa.table({"n": range(len(TEXTS)), "Text": column}), tmp_path / "a.parquet", row_group_size=25
    )
    blocks = open_files(tmp_path / "a.parquet").blocks()
    assert values(blocks) == TEXTS


def test_a_data_set_that_was_saved_to_disk_is_read(tmp_path):
    datasets.Dataset.from_dict({"id": range(60), "text": TEXTS}).save_to_disk(tmp_path / "set")
    assert {path.suffix for path in (tmp_path / "set").iterdir()} == {".arrow", ".json"}
    run(tmp_path / "set", tmp_path / "out")
    assert all_texts(tmp_path / "out") == sorted(TEXTS)


def test_linked_folders_are_read_once(tmp_path):
    here, elsewhere = tmp_path / "here", tmp_path / "elsewhere"
    prepared = here / "prepared/train.tokens", here / "prepared/merges.txt"  # They are left out.
    for name in (here / "real/a.txt", elsewhere / "b.txt", elsewhere / "deep/c.txt", *prepared):
        name.parent.mkdir(parents=True, exist_ok=True)
        name.write_text(name.name)
    (here / "again").symlink_to(here / "real")
    (here / "link").symlink_to(elsewhere)
    (elsewhere / "loop").symlink_to(here)
    assert open_files(here).names == ["link/b.txt", "link/deep/c.txt", "real/a.txt"]


def test_a_tree_of_tables_or_of_json_is_read(tmp_path):
    (tmp_path / "README.md").write_text("about")
    (tmp_path / "budget.csv").write_bytes("März,Summe\n".encode("cp1252") + b"1,2\n" * 99)
    assert open_files(tmp_path).names == ["README.md"]
    (tmp_path / "notes.csv").write_text("id,text\n1,one note\n2,another\n")
    assert open_files(tmp_path).names == ["notes.csv"]
    (tmp_path / "notes.csv").unlink()
    (tmp_path / "README.md").rename(tmp_path / "about.json")
    assert open_files(tmp_path).names == ["about.json"]
    (tmp_path / "about.json").rename(tmp_path / "a.docx")
    with pytest.raises(ValueError, match=r"without parquet, JSON, .* \(it has 1 of .csv, 1 of .docx\)"):
        open_files(tmp_path)


def test_missing_source_gets_a_suggestion(tmp_path):
    (tmp_path / "notes.txt").write_text("a")
    with pytest.raises(ValueError, match=r"no file or folder .*note.txt. Did you mean .*/notes.txt\?"):
        run(tmp_path / "note.txt", tmp_path / "out")
    with pytest.raises(ValueError, match=r"notes.txt/x cannot be made, because .*notes.txt is a file"):
        run(tmp_path / "notes.txt", tmp_path / "notes.txt" / "x")


def test_tilde_is_expanded_in_paths(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    settings = Settings(source="~/a.txt", out=pathlib.Path("~/out"), tokenizer="~/tokenizer")
    assert (settings.source, settings.out) == (str(tmp_path / "a.txt"), tmp_path / "out")
    assert settings.tokenizer == str(tmp_path / "tokenizer")


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("a line\n" * 300, r"by --separator '\\n', or use --max-document-mb above 0.001"),
        ("a paragraph\n\n" * 99, r"by --separator '\\n\\n', or use"),
        ("a line\n" * 300 + "---", r"To read it, cut the text into documents by --separator '\\n'"),
        ("word " * 300, r"To read it, use --max-document-mb above 0.001"),
    ],
)
def test_advice_for_a_long_text_helps(tmp_path, text, advice):
    (tmp_path / "a.txt").write_text(text)
    with pytest.raises(ValueError, match=advice):
        run(
            tmp_path / "a.txt",
            tmp_path / "out",
            max_document_mb=0.001,
            separator="---" if "---" in text else "",
        )


def test_a_source_that_is_mostly_left_out_is_an_error(tmp_path, monkeypatch):
    path = tmp_path / "a.jsonl"
    path.write_bytes(lines(TEXTS[:6]) + b"{text}\n" * 7)
    with pytest.raises(
        ValueError,
        match=r"6 documents were kept and 7 left out: 7 not JSON \(a.jsonl:7, .* Look at a.jsonl:7",
    ):
        run(path, tmp_path / "out")
    assert not (tmp_path / "out").exists()
    path.write_bytes(b"{text}\n" * 999 + lines(TEXTS) * 99)  # It is not read to its end.
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 700)
    monkeypatch.setattr(_diagnostics, "_MAX_FAULTS", 200)
    with pytest.raises(ValueError, match=r"no document with text: 300 not JSON"):
        run(path, tmp_path / "out")


def stopped(path, out, monkeypatch, blocks=3, **settings):
    """A preparation that stops after some blocks; returns its state."""
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 500)
    asked = Settings(source=str(path), out=out, workers=1, validation_fraction=0.2, **settings)
    assert prepare(asked, should_stop=iter([False] * blocks + [True]).__next__) is None
    return json.loads((out / ".unfinished/state.json").read_bytes())


def test_what_an_earlier_version_began_starts_again(tmp_path, monkeypatch):
    """Its position counted bytes."""
    (path := tmp_path / "a.jsonl").write_bytes(lines(TEXTS))
    state = stopped(path, tmp_path / "out", monkeypatch) | {"position": [0, 2000, 30]}
    del state["format"]
    (tmp_path / "out/.unfinished/state.json").write_text(json.dumps(state))
    run(path, tmp_path / "out")
    run(path, tmp_path / "whole")
    assert contents(tmp_path / "out") == contents(tmp_path / "whole")


@pytest.mark.parametrize("count", [1, 20])
def test_wrong_bytes_cost_their_documents_or_if_common_ask_for_the_encoding(tmp_path, count):
    path = tmp_path / "a.txt"
    path.write_bytes(
        ("".join(f"plain text {i}\n\n" for i in range(60)) + "café\n\n" * count).encode("cp1252")
    )
    if count == 1:
        assert run(path, tmp_path / "few", separator=r"\n\n")["notes"]["not UTF-8"]["count"] == 1
    else:
        with pytest.raises(ValueError, match=r"20 not UTF-8 \(a.txt:61: 'caf.* --encoding cp1252"):
            run(path, tmp_path / "out", separator=r"\n\n")
    run(path, tmp_path / "out", separator=r"\n\n", encoding="cp1252")
    assert all_texts(tmp_path / "out").count("café") == count


ODD_FILES = {
    "txt": (b"%PDF-1.7", "is an archive, a PDF"),
    "json": (b'[{"text": "a" "b"}]', "is not valid JSON"),
    "parquet": (b"PAR1\x15 cut short", "must be a whole parquet file"),
}


@pytest.mark.parametrize("suffix", ODD_FILES)
def test_one_unreadable_file_is_reported_and_many_are_an_error(tmp_path, suffix):
    (folder := tmp_path / "corpus").mkdir()
    for i in range(4):
        if suffix == "txt":
            (folder / f"{i}.txt").write_text("\n\n".join(x.replace("\n", " ") for x in TEXTS[i::4]))
        else:
            write(folder, f"{i}.{suffix}", TEXTS[i::4])
    (data, message), options = ODD_FILES[suffix], {"separator": r"\n\n"} if suffix == "txt" else {}
    (folder / f"2a.{suffix}").write_bytes(data)
    note = run(folder, tmp_path / "out", **options)["notes"]["unreadable file"]
    assert note["count"] == 1 and f"2a.{suffix} {message}" in note["first"][0]
    assert len(all_texts(tmp_path / "out")) == len(TEXTS)
    (folder / f"2b.{suffix}").write_bytes(data)
    with pytest.raises(ValueError, match=f"{message}.* 2 of the 6 files cannot be read"):
        run(folder, tmp_path / "many", **options)
    (folder / f"2a.{suffix}").unlink()
    (folder / f"2b.{suffix}").rename(folder / f"valid.{suffix}")
    with pytest.raises(ValueError, match=f"valid.{suffix} {message}"):
        run(folder, tmp_path / "validated", validation_fraction=0.01, **options)


def test_one_chat_among_texts_needs_no_template(tmp_path):
    chat = {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}
    (tmp_path / "a.jsonl").write_bytes(lines(TEXTS) + json.dumps(chat).encode())
    notes = run(tmp_path / "a.jsonl", tmp_path / "out")["notes"]
    assert notes == {"chat without a template": {"count": 1, "first": ["a.jsonl:61"]}}
