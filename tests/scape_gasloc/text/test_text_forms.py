"""Text as people, Windows and spreadsheets save it: each form gives the documents of the clean file, or names its cause."""

import bz2
import csv
import gzip
import io
import json
import lzma
from compression import zstd

import pytest

from scape_gasloc.prepare import _documents
from scape_gasloc.prepare._documents import Notes
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.prepare._source import _open_text_source
from scape_gasloc.text import _files, _sources
from tests.scape_gasloc.prepare.test_prepare import run

TEXTS = [
    "The tide came in before noon.", "Bread needs flour, water and time.", "Zoë paid 12,50 € at the café.",
    "Line one\nline two", 'Nothing; is "as" quiet|as snow.', "Das Mädchen fährt nach Köln.", "Привет, мир", "\uf0b7 日本語",
]  # fmt: skip
PROSE = "\n\n".join(TEXTS)
RECORDS = [{"id": i, "text": text} for i, text in enumerate(TEXTS)]
LINES = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in RECORDS)
SEPARATED = {"separator": r"\n\n"}


def table(delimiter=",", names=("id", "text", "note"), **how):
    file = io.StringIO(newline="")
    writer = csv.writer(file, delimiter=delimiter, **how)
    writer.writerows([names, *([i, text, ""] for i, text in enumerate(TEXTS))])
    return file.getvalue()


def read(folder, name, data, **settings):
    """The documents of a file, and what was left out or repaired."""
    path = folder / name
    path.write_bytes(data.encode() if isinstance(data, str) else data)
    asked, notes = Settings(source=str(path), out=folder / "out", **settings), Notes()
    how = asked.column, asked.limit_bytes, notes
    blocks = _open_text_source(asked, None).blocks()
    return [x.text.rstrip("\n") for block in blocks for x in _documents.documents(block, *how)], notes.counts


def compressed(kind, data):
    if kind == "zst":  # with the largest window that there is, as `zstd --long=31` makes them
        return zstd.compress(data, options={zstd.CompressionParameter.window_log: 31})
    return {"gz": gzip.compress, "bz2": bz2.compress, "xz": lzma.compress}[kind](data)


FORMS = {
    **{
        f"{encoding} with {ends!r}": ("a.txt", PROSE.replace("\n", ends).encode(encoding), SEPARATED)
        for encoding in ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")
        for ends in ("\n", "\r\n", "\r")
    },
    "a separator as Windows writes it": ("a.txt", PROSE, {"separator": r"\r\n\r\n"}),
    "blanks in empty lines": ("a.txt", PROSE.replace("\n\n", "\n \t\n"), SEPARATED),
    "two files joined": ("a.txt", "\ufeff" + PROSE.replace("line two", "\ufeffline two"), SEPARATED),
    "fields of a fixed width": ("a.txt", PROSE.replace("\n\n", "\0\0\n\n") + "\0", SEPARATED),
    **{
        f"packed by {kind}": (f"a.txt.{kind}", compressed(kind, PROSE.encode()), SEPARATED)
        for kind in ("gz", "bz2", "xz", "zst")
    },
    "JSON lines in UTF-16": ("a.jsonl", LINES.replace("\n", "\r\n").encode("utf-16"), {}),
    "JSON lines in a .txt": ("a.txt", LINES, {}),
    "JSON lines in a .csv": ("a.csv", LINES, {}),
    "JSON lines in a .json, with commas": ("a.json", LINES.replace("}\n", "},\n"), {}),
    "an array in a line": ("a.json", json.dumps(RECORDS), {}),
    "an array in a .jsonl, a record on a line": ("a.jsonl", "[\n" + LINES.replace("}\n", "},\n") + "]", {}),
    "objects over several lines": ("a.json", "\n".join(json.dumps(record, indent=1) for record in RECORDS), {}),
    "records inside of an object": (
        "a.json", json.dumps({"tags": ["x"], "columns": [{"name": "id"}], "page": {"data": RECORDS}, "next": None}), {},
    ),
    "records by key": ("a.json", json.dumps({str(record["id"]): record for record in RECORDS}), {}),
    "columns, as pandas writes them": ("a.json", json.dumps({"id": {"0": 0}, "text": dict(enumerate(TEXTS))}), {}),
    "line ends inside of strings": ("a.json", json.dumps(RECORDS, ensure_ascii=False).replace("\\n", "\n"), {}),
    "texts alone": ("a.json", json.dumps(TEXTS), {}),
    **{f"a table with {delimiter!r}": ("a.csv", table(delimiter), {}) for delimiter in ",;\t|"},
    "a table of the spreadsheet's Unicode": ("a.txt", table("\t").encode("utf-16"), {}),
    "names in other letters": ("a.csv", table(names=("ID", " Text ", "Note")), {}),
    "a blank after each comma": ("a.csv", table("\t", quoting=csv.QUOTE_ALL).replace("\t", ", "), {}),
    "a title, empty rows, and names again": (
        "a.CSV", "sep=;\r\nMy notes;;\r\n\r\n" + table(";") + ";;\r\n" + table(";").splitlines()[0] + "\r\n", {},
    ),
    "a comment and a title with commas": ("a.csv", "# A, B, C\nTides, bread, cafés, and snow\n" + table(), {}),
    "quotes as MySQL writes them": (
        "a.csv", table(quoting=csv.QUOTE_ALL, doublequote=False, escapechar="\\").replace("\r\n", "\n"), {},
    ),
    "a table without names": ("a.tsv", table("\t").partition("\r\n")[2], {"column": "2"}),
    "a title that names the column": ("a.csv", "Text;;\nSource;text\n\n" + table(";"), {}),
    "a cell that names the column": ("a.csv", table(names=("", "text", "kind")).replace(",\r", ",text\r"), {}),
    "NaN beside the text": ("a.json", json.dumps([x | {"score": float("nan")} for x in RECORDS]), {}),
    "columns that pandas numbered": ("a.csv", table(names=("", "0", "1")), {"column": "0"}),
    "names with an empty one at the end": ("a.csv", table(names=("id", "text", "note", "")), {}),
    "objects over two lines in a .jsonl": ("a.jsonl", LINES.replace(', "text"', ',\n"text"'), {}),
    "a packed table": ("a.csv.gz", gzip.compress(table().encode("utf-8-sig")), {}),
}  # fmt: skip


@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_documents_of_the_clean_file(tmp_path, form, monkeypatch):
    name, data, settings = FORMS[form]
    assert read(tmp_path, name, data, **settings) == (TEXTS, {})
    monkeypatch.setattr(_files, "CHUNK_CHARACTERS", 5)
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 50)
    assert read(tmp_path, name, data, **settings) == (TEXTS, {})


@pytest.mark.parametrize(
    ("encoding", "text"),
    [("cp1252", PROSE[:250]), ("cp1250", "Příliš žluťoučký kůň"), ("mac-roman", "Das Mädchen fährt nach Köln."),
     ("shift_jis", "日本語の文章です。"), ("cp1251", "Привет, мир"), ("gb18030", "今天天气很好，我们去公园。")],
)  # fmt: skip
def test_other_encodings_are_refused_until_they_are_named(tmp_path, encoding, text):
    text = text.encode(encoding, "ignore").decode(encoding)
    assert read(tmp_path, "a.txt", text.encode(encoding)) == ([], {"not UTF-8": 1})
    with pytest.raises(ValueError, match=r"1 not UTF-8 \(a.txt: .* --encoding cp1252"):
        run(tmp_path / "a.txt", tmp_path / "out")
    for stored in (encoding, "utf-8-sig", "utf-16"):  # A byte-order mark overrules the flag.
        assert read(tmp_path, "a.txt", text.encode(stored), encoding=encoding) == ([text.rstrip("\n")], {})


@pytest.mark.parametrize("encoding", ["ansi", "hex", "undefined"])
def test_an_encoding_that_is_none_of_text_is_refused(tmp_path, encoding):
    with pytest.raises(ValueError, match=f"must be one that Python knows, got '{encoding}'"):
        Settings(source="stdlib", out=tmp_path, encoding=encoding)


REFUSED = {
    "no column": ("a.csv", table(names=("id", "body", "Texts")), "no column 'text'. It begins with 'id,body,Texts"),
    "no names": ("a.csv", table().partition("\r\n")[2], r"with '0,The tide came in before noon.* --column 2"),
    "no such key": ("a.json", '{"data": [{"content": "x"}]}', "a.json:1: got columns content.* Use --column"),
    "ids that are spelled out": ("a.csv", 'input_ids\n"[1, 2]"\n', "got str in 'input_ids'"),
    "no JSON": ("a.json", '[\n{"text": "a"},\n{text: "b"}]', "a.json is not valid JSON in line 3"),
    "an array cut short": ("a.json", json.dumps(RECORDS)[:-1], "a.json is not valid JSON in line 1"),
    "a row that names the column": ("a.csv", "id,kind,body\n1,text,hello\n2,image,b\n", "has no column 'text'"),
    "a packed tar archive": ("a.tar.gz", gzip.compress(b"a" * 257 + b"ustar\0"), "a.tar.gz is an archive"),
    "a pointer": ("a.txt", "version of-git-lfs/spec/v1\noid 1\n", "Run `git lfs pull` there"),
    "a PDF": ("a.txt", "%PDF-1.7", "a.txt is an archive, a PDF or an office file. Unpack it"),
}  # fmt: skip


@pytest.mark.parametrize("form", REFUSED)
def test_what_cannot_be_read_is_named(tmp_path, form):
    name, data, message = REFUSED[form]
    (tmp_path / name).write_bytes(data.encode() if isinstance(data, str) else data)
    with pytest.raises(ValueError, match=message):
        run(tmp_path / name, tmp_path / "out")


def test_text_that_resembles_a_table_or_json_stays_text(tmp_path):
    for text in (
        '"Hello," she said.',
        "[1] Text, and more\n[2] text, too",
        "{a, text}",
        '[1] Its key is "text": "hello".',
        '{{Infobox}} It has "text": "hello".',
        '{"text": "hello"}\nis an example of a record.',
        "a" * 255 + " mustard",
        "SQLite for cooks",
        "PAR1 is a receptor.",
        "text, id\n\nprose, it is",
        "image, text\none, two\nthree, four\nAnd then prose.",
    ):
        assert read(tmp_path, "a.txt", text) == ([text], {})


def test_broken_rows_and_text_are_counted(tmp_path):
    rows = 'id,text\n1,"a"\n2,b, c\n3,"d" e\n4,f\n'
    assert read(tmp_path, "a.csv", rows) == (["a", "f"], {"broken row": 2})
    assert read(tmp_path, "a.csv", "id,text\n1,a, b\n2,c, d\n3,e") == (["e"], {"broken row": 2})
    assert read(tmp_path, "a.csv", "text\na, b\nc; d, e\nf") == (["a, b", "c; d, e", "f"], {})
    assert read(tmp_path, "a.csv", 'id,text\n1,"a"\n2,"b\n3,c\n') == (["a", "c"], {"broken row": 1})
    cut = LINES.encode()[:-4] + b'\n{"text": "\xe6\x97"}\n'
    assert read(tmp_path, "a.jsonl", cut, encoding="utf-8") == (
        [*TEXTS[:-1], "\ufffd\ufffd"],
        {"not JSON": 1, "repaired": 1},
    )
    assert read(tmp_path, "a.txt.gz", PROSE) == ([], {"damaged file": 1})
    assert read(tmp_path, "a.csv.gz", gzip.compress(b"text\na")[:9]) == ([], {"damaged file": 1})


@pytest.mark.parametrize(
    ("data", "column", "texts", "broken"),
    [
        ('text\n"a, b\nc"\n"d\ne"\n"He said "hi" ok"\n', "text", ["a, b\nc", "d\ne"], 1),
        ('id\ttext\n1\t"Hi, you."\n2\tShe said "no".\n', "text", ['"Hi, you."', 'She said "no".'], 0),
        (
            'id,text\n1,"\\frac, a"\n2,"\\pi, b"\n3,"He said \\"hi\\" ok"\n',
            "text",
            ["\\frac, a", "\\pi, b"],
            1,
        ),
        ("Hello, you.\tHallo, du.\nYes, no.\tJa, nein.\n", "2", ["Hallo, du.", "Ja, nein."], 0),
        ('id,text\n1, "a, b"\n2, "c, d"\n', "text", ["a, b", "c, d"], 0),
        ('id\ttext\n1\t"Hi."\n2\tThe word "text".\n', "text", ['"Hi."', 'The word "text".'], 0),
        ("My notes\n\ntext\na, b\n", "text", ["a, b"], 0),
    ],
)
def test_one_odd_row_does_not_change_how_the_others_are_read(tmp_path, data, column, texts, broken):
    assert read(tmp_path, "a.csv", data, column=column) == (texts, {"broken row": broken} if broken else {})


ODD_JSON = {
    "NaN": ("a.jsonl", '{"text": NaN}\n' + LINES, "empty"),
    "a number": ("a.jsonl", LINES + '{"text": 1984}', "without text"),
    "numbers": ("a.jsonl", LINES + '{"text": [19, 84]}', "without text"),
    "no object": ("a.jsonl", LINES + "null", "without text"),
    "another key": ("a.json", json.dumps({"data": [{"x": 1}, *RECORDS]}), "without text"),
    "a list in a list": ("a.json", json.dumps({"a": RECORDS, "b": [RECORDS]}), "without text"),
    "a log before": ("a.jsonl", "[INFO] started\n" + LINES, "not JSON"),
    "a first line cut short": ("a.jsonl", '{"id": 1,\n' + LINES, "not JSON"),
    "a first line that goes on": ("a.jsonl", '{"text": "a"} done\n' + LINES, "not JSON"),
    "a wrong byte": ("a.jsonl", b'{"text": "caf\xe9"}\n' + LINES.encode(), "not UTF-8"),
}


@pytest.mark.parametrize("form", ODD_JSON)
def test_one_odd_record_is_counted_and_the_others_are_read(tmp_path, form):
    name, data, reason = ODD_JSON[form]
    assert read(tmp_path, name, data) == (TEXTS, {reason: 1})


def test_records_below_a_title_are_not_lost_without_a_word(tmp_path):
    data = json.dumps({"text": "title", "page": {"data": RECORDS}})
    assert read(tmp_path, "a.json", data) == (["title"], {_documents.UNREAD: 1})


def test_a_hole_of_zeros_takes_no_longer_than_text(tmp_path):
    """A search that backtracks over the hole takes hours."""
    before, hole = "word " * 2**20, "\0" * 2**20
    (text,), notes = read(tmp_path, "a.txt", before + hole + "end")
    assert (len(text), notes) == (len(before + hole + "end"), {"repaired": 1})
