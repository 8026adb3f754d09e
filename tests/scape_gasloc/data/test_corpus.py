"""The standard-library corpus: what is a document, the split, the cache, several processes at once."""

import logging
import subprocess
import sys

import numpy as np
import pytest

from scape_gasloc.data import corpus
from scape_gasloc.data.corpus import (
    default_cache_folder,
    prepare_stdlib,
    split_of,
    stdlib_documents,
)
from scape_gasloc.data.tokenizer import ByteTokenizer
from tests.scape_gasloc.runs_for_tests import ROOT

FILES = {
    "a.py": b"a = 1\n",
    "b/__init__.py": b"",
    "b/blank.py": b"\n  \n",
    "b/mod.py": b"x = 2\r\ny = 3\rz = 4\n",
    "b-c/mod.py": b"# sorts before b/ by character\n",
    "copy.py": b"x = 2\ny = 3\nz = 4\n",
    "latin.py": "# -*- coding: latin-1 -*-\ns = 'é'\n".encode("latin-1"),
    "broken.py": b"s = '\xff'\n",
    "unknown.py": b"# coding: no-such-encoding\n\xff",
    "bom.py": b"\xef\xbb\xbfv = 1\n",
    "notes.txt": b"no source\n",
    "_sysconfigdata_x.py": b"prefix = '/home/me'\n",
    "sitecustomize.py": b"local = 1\n",
    "site-packages/other.py": b"other = 1\n",
    "sub/dist-packages/other.py": b"other = 2\n",
    "__pycache__/cached.py": b"cached = 1\n",
}


@pytest.fixture
def library(tmp_path, monkeypatch):
    """An empty folder in place of Python's library."""
    (root := tmp_path / "lib").mkdir()
    monkeypatch.setattr(corpus, "stdlib_folder", lambda: root)
    return root


@pytest.fixture
def many(library):
    """Enough documents for both parts of the split."""
    for i in range(100):
        (library / f"m{i}.py").write_text(f"value = {i}\n" * (i % 7 + 1))
    return library


def test_documents_are_the_sources_in_the_order_of_their_paths(library):
    for name, data in FILES.items():
        (library / name).parent.mkdir(parents=True, exist_ok=True)
        (library / name).write_bytes(data)
    (library / "link.py").symlink_to(library / "notes.txt")
    documents = dict(stdlib_documents())
    assert " ".join(documents) == "a.py b-c/mod.py b/mod.py bom.py broken.py latin.py unknown.py"
    assert documents["b/mod.py"] == "x = 2\ny = 3\nz = 4\n"
    assert documents["latin.py"] == "# -*- coding: latin-1 -*-\ns = 'é'\n"
    assert documents["broken.py"] == "s = '\ufffd'\n"
    assert documents["unknown.py"].endswith("\ufffd") and documents["bom.py"] == "v = 1\n"


def test_stdlib_sources_are_sorted_and_unique():
    paths, lengths = zip(*((path, len(text)) for path, text in stdlib_documents()), strict=True)
    assert list(paths) == sorted(set(paths))
    assert {"ast.py", "json/decoder.py"} <= set(paths)
    assert not [path for path in paths if "-packages/" in path]
    assert sum(lengths) > 5_000_000
    validation = [path for path in paths if split_of(path) == "validation"]
    assert 0.03 < len(validation) / len(paths) < 0.07


def test_the_split_is_stable():
    """Known answers: the part of a path is the same in every release, process and Python."""
    validation = [i for i in range(100) if split_of(f"m{i}.py") == "validation"]
    assert validation == [4, 11, 22, 25, 26, 44, 85, 90, 99]


def documents_of(tokens):
    ids = np.asarray(tokens)
    assert ids[-1] == 256
    parts = np.split(ids[:-1], np.flatnonzero(ids[:-1] == 256))
    return [ByteTokenizer().decode(part) for part in parts]


def test_prepared_files_hold_every_document_once(many, tmp_path):
    prepared = prepare_stdlib(tmp_path / "cache")
    train, validation = documents_of(prepared.train.tokens), documents_of(prepared.validation.tokens)
    assert not set(train) & set(validation)
    by_part = {"train": [], "validation": []}
    for path, text in stdlib_documents():
        by_part[split_of(path)].append(text)
    assert {"train": train, "validation": validation} == by_part
    assert (prepared.train.tokenizer_name, prepared.train.vocab_size) == ("byte", 257)


def test_a_second_call_reads_the_cache(many, tmp_path, monkeypatch):
    first = prepare_stdlib(tmp_path / "cache")
    monkeypatch.setattr(corpus, "write_tokens", lambda *_: pytest.fail("the corpus was prepared twice"))
    assert prepare_stdlib(tmp_path / "cache").train.path == first.train.path


def test_other_sources_get_another_folder(many, tmp_path):
    first = prepare_stdlib(tmp_path / "cache")
    (many / "more.py").write_text("more = 1\n")
    second = prepare_stdlib(tmp_path / "cache")
    assert first.train.path.parent != second.train.path.parent
    total = {name: len(c.train) + len(c.validation) for name, c in [("first", first), ("second", second)]}
    assert total["second"] == total["first"] + len("more = 1\n") + 1
    (many / "more.py").rename(many / "renamed.py")
    third = prepare_stdlib(tmp_path / "cache")
    (many / "renamed.py").write_text("more = 12\n")
    fourth = prepare_stdlib(tmp_path / "cache")
    assert len({c.train.path.parent for c in (first, second, third, fourth)}) == 4


@pytest.mark.parametrize(
    ("name", "damage"), [("train.tokens", "cut"), ("validation.tokens", "flip"), ("train.tokens", "remove")]
)
def test_a_damaged_cache_is_made_again(many, tmp_path, caplog, name, damage):
    first = prepare_stdlib(tmp_path / "cache")
    path = first.train.path.with_name(name)
    good = path.read_bytes()
    if damage == "remove":
        path.unlink()
    else:
        path.write_bytes(good[:-1] if damage == "cut" else bytes([good[0] ^ 0x11]) + good[1:])
    with caplog.at_level(logging.WARNING):
        prepare_stdlib(tmp_path / "cache")
    assert path.read_bytes() == good
    assert damage == "remove" or "damaged" in caplog.text


def test_several_processes_prepare_at_once(many, tmp_path):
    code = (
        "import pathlib, sys; from scape_gasloc.data import corpus\n"
        "corpus.stdlib_folder = lambda: pathlib.Path(sys.argv[2])\n"
        "for _ in range(3):\n"
        "    c = corpus.prepare_stdlib(sys.argv[1])\n"
        "    print(c.train.header.checksum, c.validation.header.checksum)"
    )
    command = [sys.executable, "-c", code, str(tmp_path / "cache"), str(many)]
    processes = [subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) for _ in range(4)]
    outputs = [process.communicate(timeout=60)[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * 4
    assert len({line for output in outputs for line in output.splitlines()}) == 1
    (made,) = (tmp_path / "cache").iterdir()
    assert sorted(path.name for path in made.iterdir()) == ["train.tokens", "validation.tokens"]


@pytest.mark.parametrize(
    ("name", "message"), [("zipped.pyc", "no .* file below"), ("a.py", "no tokens to write")]
)
def test_a_library_without_text_leaves_no_cache(library, tmp_path, name, message):
    (library / name).write_text("\n")
    with pytest.raises(ValueError, match=message):
        prepare_stdlib(tmp_path / "cache")
    assert not any(path.is_file() for path in (tmp_path / "cache").rglob("*"))


def test_default_cache_folder_follows_the_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert default_cache_folder() == tmp_path / "scape-gasloc"
    monkeypatch.delenv("XDG_CACHE_HOME")
    assert str(default_cache_folder()) == "data"
