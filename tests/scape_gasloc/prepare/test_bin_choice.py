"""Which files of a folder with token files are read, for which part, and with which tokenizer."""

import pathlib
import pickle
import sysconfig

import numpy as np
import pytest
import tokenizers

from scape_gasloc.commands import export_hf, prepare_data
from scape_gasloc.data import _fast_tokenizer
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.foreign_tokens import conversion
from scape_gasloc.prepare import _auto_tokenize
from scape_gasloc.prepare._settings import Settings
from tests.helpers import long
from tests.scape_gasloc.prepare.bin_files import (
    DOCUMENTS,
    documents_of,
    ended,
    joined,
    llmc,
    megatron,
    raw,
    run,
)
from tests.scape_gasloc.runs_for_tests import pretrain

TEXT = (pathlib.Path(sysconfig.get_path("stdlib")) / "textwrap.py").read_text()
TRAIN, VALIDATION = ended(DOCUMENTS[:30]), ended(DOCUMENTS[30:])


@pytest.fixture(scope="module")
def two_tokenizers(tmp_path_factory):
    """Folders of tokenizers of one size, so that the range of the ids does not tell them apart."""
    folders = tmp_path_factory.mktemp("ours"), tmp_path_factory.mktemp("other")
    for folder, text in zip(folders, (TEXT, TEXT[: len(TEXT) // 2]), strict=True):
        _fast_tokenizer.train([text], 500).save(folder)
    return tuple(map(str, folders))


def nanogpt(folder, ids=None):
    train, validation = (joined(TRAIN), joined(VALIDATION)) if ids is None else (ids[:-200], ids[-200:])
    raw(folder / "train.bin", train)
    raw(folder / "val.bin", validation)
    (folder / "prepare.py").write_text("import numpy\n")
    (folder / "readme.md").write_text("# Our corpus\n")
    return folder


def of_characters(folder, protocol=4, keys=("itos", "stoi")):
    text = TEXT + "é日"
    characters = sorted(set(text))
    tables = {"itos": dict(enumerate(characters)), "stoi": {x: id for id, x in enumerate(characters)}}
    nanogpt(folder, [tables["stoi"][x] for x in text])
    meta = {"vocab_size": len(characters)} | {key: tables[key] for key in keys}
    (folder / "meta.pkl").write_bytes(pickle.dumps(meta, protocol))
    return text


@pytest.mark.parametrize("source", ["", "train.bin", "train", "tr*.bin"])
def test_the_own_split_is_kept_however_the_files_are_named(source, tmp_path):
    raw(nanogpt(tmp_path) / "test.bin", joined(VALIDATION[:1]))
    remarks = " ".join(run(tmp_path / source, tmp_path / "out")["remarks"])
    assert documents_of(tmp_path / "out") == [TRAIN, VALIDATION]
    assert "train.bin for training, val.bin for validation" in remarks
    assert ("test.bin" in remarks) == (source == "")


@pytest.mark.parametrize("names", [("train.bin", "test.bin"), ("train/0.bin", "validation/0.bin")])
def test_alternative_split_names_are_recognized(names, tmp_path):
    for name, documents in zip(names, (TRAIN, VALIDATION), strict=True):
        raw(tmp_path / name, joined(documents))
    run(tmp_path, tmp_path / "out")
    assert documents_of(tmp_path / "out") == [TRAIN, VALIDATION]


@pytest.mark.parametrize("names", [("wiki", "test"), ("wiki", "wiki_test"), ("wiki", "holdout")])
def test_a_file_that_is_held_out_needs_none_that_is_named_train(names, tmp_path):
    for name, documents in zip(names, (TRAIN, VALIDATION), strict=True):
        megatron(tmp_path / f"{name}_text_document", documents)
    run(tmp_path, tmp_path / "out")
    assert documents_of(tmp_path / "out") == [TRAIN, VALIDATION]


def test_text_beside_the_tokens_needs_a_choice(tmp_path):
    (nanogpt(tmp_path) / "input.txt").write_text(TEXT)
    with pytest.raises(
        ValueError, match=r"train.bin, val.bin.*input.txt.* --files '\*.bin' or --files '\*.txt'"
    ):
        run(tmp_path, tmp_path / "out")
    run(tmp_path, tmp_path / "out", files="*.bin")
    assert documents_of(tmp_path / "out") == [TRAIN, VALIDATION]
    for_text = {"separator": "\\n\\n", "tokenizer": "train:300", "validation_fraction": 0.3}
    with pytest.raises(ValueError, match=r"--separator is for text, .* train.bin, val.bin"):
        run(tmp_path, tmp_path / "text", files="*.bin", **for_text)
    assert [*run(tmp_path, tmp_path / "text", files="*.txt", **for_text)["source"]["files"]] == ["input.txt"]


@pytest.mark.parametrize(("name", "size"), [("icon.bin", 10), ("model.bin", 10**5)])
def test_a_stray_bin_does_not_hide_a_corpus(name, size, tmp_path):
    (tmp_path / "book.txt").write_text(TEXT)
    raw(tmp_path / name, np.arange(size) % 999)
    manifest = run(tmp_path, tmp_path / "out", separator="\\n\\n", validation_fraction=0.3)
    assert [*manifest["source"]["files"]] == ["book.txt"]
    assert "Passed over: 1 of .bin" in manifest["remarks"][0]


def test_source_code_with_a_small_bin_is_a_corpus(tmp_path):
    for number in range(20):
        (tmp_path / f"module{number}.py").write_text(f"NUMBER = {number}\n")
    raw(tmp_path / "icon.bin", range(10))
    assert len(run(tmp_path, tmp_path / "out", validation_fraction=0.3)["source"]["files"]) == 20


def test_text_that_is_called_bin_stays_text(tmp_path):
    (tmp_path / "train.bin").write_text(TEXT)
    assert (
        "format"
        not in run(tmp_path / "train.bin", tmp_path / "out", separator="\\n", validation_fraction=0.3)[
            "source"
        ]
    )


def test_two_data_sets_are_not_joined_unasked(tmp_path):
    nanogpt(tmp_path / "plays")
    nanogpt(tmp_path / "poems")
    with pytest.raises(ValueError, match=r"several folders: plays/.*, poems/.* --files '\*.bin'"):
        run(tmp_path, tmp_path / "out")
    run(tmp_path, tmp_path / "out", files="*.bin")
    assert documents_of(tmp_path / "out") == [2 * TRAIN, 2 * VALIDATION]


def test_the_tokenizer_is_not_guessed(two_tokenizers, tmp_path):
    nanogpt(tmp_path, get_tokenizer(two_tokenizers[0]).encode(TEXT))
    with pytest.raises(ValueError, match=r"ids in train.bin, val.bin.* Name it by --tokenizer"):
        run(tmp_path, tmp_path / "out", tokenizer="")
    remarks = run(tmp_path, tmp_path / "out", tokenizer=two_tokenizers[0])["remarks"]
    assert f"begins: {TEXT[:20]!r}"[:-1] in remarks[-1]


def test_mismatched_tokenizer_warns_or_is_refused(two_tokenizers, tmp_path, capsys, monkeypatch):
    """The user's choice gets a warning. A model's is refused, since the run would learn nonsense."""
    usual, other = two_tokenizers
    source = str(nanogpt(tmp_path / "corpus", get_tokenizer(usual).encode(TEXT)))
    monkeypatch.setattr("signal.signal", lambda *_: None)
    assert prepare_data.main(Settings(source=source, out=tmp_path / "out", tokenizer=other)) == 0
    assert "Warning: this tokenizer probably did not make train.bin" in capsys.readouterr().out
    with pytest.raises(ValueError, match=r"train.bin, val.bin, and the model's tokenizer does not seem"):
        _auto_tokenize.tokenize_cached(source, other, str(tmp_path / "cache"), lambda *_: None, "model")
    assert _auto_tokenize.tokenize_cached(source, usual, str(tmp_path / "cache"), lambda *_: None, "model")[
        1
    ]["remarks"]


def test_a_late_id_that_the_tokenizer_lacks_needs_no_restart(two_tokenizers, tmp_path, monkeypatch):
    monkeypatch.setattr(conversion, "BLOCK_TOKENS", 400)
    monkeypatch.setattr("scape_gasloc.prepare._prepare._COMMIT_SECS", -1)
    nanogpt(tmp_path, [*joined(TRAIN), 257])
    with pytest.raises(
        ValueError, match=r"val.bin has the id 257 at position 199, but tokenizer 'byte' has only"
    ):
        run(tmp_path, tmp_path / "out")
    assert run(tmp_path, tmp_path / "out", tokenizer=two_tokenizers[0])["tokenizer"]["vocab_size"] == 500


def test_large_ids_and_documents_that_only_a_first_token_marks(tmp_path, monkeypatch):
    """As llm.c writes them for Llama 3."""
    monkeypatch.setattr(conversion, "BLOCK_TOKENS", 3)
    first, end = 70_000, 70_001
    made = tokenizers.Tokenizer(tokenizers.models.BPE({"a": 7, "b": 300, "<s>": first, "</s>": end}, []))
    made.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", first)])
    made.save(str(tmp_path / "tokenizer.json"))
    documents = [[first, *[7, 300] * count] for count in range(1, 6)]
    for write in (llmc, raw):
        for name in ("train.bin", "val.bin"):
            write(tmp_path / name, joined(documents), "<u4")
        run(tmp_path, tmp_path / write.__name__, tokenizer=str(tmp_path))
        assert documents_of(tmp_path / write.__name__) == 2 * [[[*ids, end] for ids in documents]]


@pytest.mark.parametrize(("protocol", "keys"), [(4, ("itos", "stoi")), (2, ("stoi", "itos")), (5, ("stoi",))])
def test_the_characters_of_meta_pkl_become_the_tokenizer(protocol, keys, tmp_path):
    text = of_characters(tmp_path, protocol, keys)
    with pytest.raises(ValueError, match=r"meta.pkl the ids in train.bin, val.bin stand for \d+ characters"):
        run(tmp_path, tmp_path / "out")
    assert "Warning" not in str(run(tmp_path, tmp_path / "out", tokenizer="")["remarks"])
    tokenizer, ids = get_tokenizer(tmp_path / "out"), joined(joined(documents_of(tmp_path / "out")))
    assert tokenizer.decode(ids) == text and tokenizer.encode(text[:99]).tolist() == ids[:99]


def test_meta_pkl_is_not_run(tmp_path):
    class Touches:
        def __reduce__(self):
            return pathlib.Path.touch, (tmp_path / "ran",)

    (nanogpt(tmp_path) / "meta.pkl").write_bytes(pickle.dumps({"itos": Touches()}))
    assert run(tmp_path, tmp_path / "out")["tokenizer"]["name"] == "byte"
    assert not (tmp_path / "ran").exists()


@long
def test_converted_characters_train_and_export(tmp_path):
    transformers = pytest.importorskip("transformers", reason="transformers is not installed: make ecosystem")
    text = of_characters(tmp_path / "corpus")
    run(tmp_path / "corpus", tmp_path / "data", tokenizer="")
    options = (
        "--config tiny --data.source data --data.mask_documents True --optimizer.name adamw --mesh.data 1"
    )
    done = pretrain(*options.split(), "--run.folder", "run", "--run.steps", "2", cwd=tmp_path, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    export_hf.main(export_hf.Settings(run=tmp_path / "run", out=tmp_path / "model"))
    theirs, ids = (
        transformers.AutoTokenizer.from_pretrained(tmp_path / "model"),
        documents_of(tmp_path / "data")[0][0],
    )
    assert theirs(text[:300])["input_ids"] == ids[:300] and theirs.decode(ids[:300]) == text[:300]
