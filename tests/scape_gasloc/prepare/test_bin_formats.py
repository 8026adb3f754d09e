"""Token files of nanoGPT, llm.c and Megatron: every id and every document arrives, and a broken file is named."""

import io
import pathlib
import shutil
import tracemalloc
import zipfile

import numpy as np
import pytest

from scape_gasloc.foreign_tokens import _megatron, conversion
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings
from tests.helpers import long
from tests.scape_gasloc.prepare.bin_files import (
    DOCUMENTS,
    END,
    MEGATRON_TYPES,
    documents_of,
    ended,
    joined,
    llmc,
    megatron,
    raw,
    run,
)

TRAIN, VALIDATION = ended(DOCUMENTS[:30]), ended(DOCUMENTS[30:])


@pytest.fixture
def small_blocks(monkeypatch):
    """Shorter than most documents, so that these begin and end at every place of a block."""
    monkeypatch.setattr(conversion, "BLOCK_TOKENS", 23)
    monkeypatch.setattr(_megatron, "_PIECE", 7)


@pytest.mark.parametrize("dtype", ["<u2", "<u4", "<i8"])
def test_nanogpt_files_are_converted(dtype, tmp_path, small_blocks):
    raw(tmp_path / "train.bin", joined(TRAIN), dtype)
    raw(tmp_path / "val.bin", [65, 66], dtype)
    manifest = run(tmp_path, tmp_path / "out")
    assert documents_of(tmp_path / "out") == [TRAIN, [[65, 66, END]]]
    part = manifest["parts"]["train"]
    assert (part["documents"], part["text_bytes"]) == (30, len(joined(DOCUMENTS[:30])))
    assert part["tokens"] == len(joined(TRAIN)) and "got one, 1 in all" in manifest["remarks"][0]


@pytest.mark.parametrize("dtype", ["<u2", "<u4"])
def test_llmc_shards_that_cut_documents_are_converted(dtype, tmp_path, small_blocks):
    """Its end token stands before each document. Shard 10 follows shard 9."""
    for number, ids in enumerate(np.array_split([END, *joined(TRAIN)[:-1]], 11), 1):
        llmc(tmp_path / f"web_train_{number}.bin", ids, dtype)
    llmc(tmp_path / "web_val_0.bin", joined(VALIDATION), dtype)
    assert run(tmp_path, tmp_path / "out")["source"]["format"] == "llm.c"
    assert documents_of(tmp_path / "out") == [[[END], *TRAIN], VALIDATION]


@pytest.mark.parametrize(("dtype", "code"), [*MEGATRON_TYPES.items(), ("<f4", 6), ("<f8", 7)])
def test_megatron_sentences_without_end_tokens_are_converted(dtype, code, tmp_path, small_blocks):
    megatron(tmp_path / "train", [[], *DOCUMENTS[:9], [], *DOCUMENTS[9:30], []], dtype, sequence=8, code=code)
    megatron(tmp_path / "valid", DOCUMENTS[30:], dtype, code=code)
    run(tmp_path, tmp_path / "out")
    assert documents_of(tmp_path / "out") == [TRAIN, VALIDATION]


def test_files_of_megatrons_own_writer_are_converted(tmp_path):
    """IndexedDatasetBuilder of megatron-core 0.16.1 wrote DOCUMENTS[:10] in int32, as a merge of two files: five by
    add_document in two sentences each, and five by add_item with an end token."""
    run(
        pathlib.Path(__file__).with_name("megatron") / "sample_text_document",
        tmp_path,
        validation_fraction=0.15,
    )
    assert documents_of(tmp_path) == [TRAIN[:8], TRAIN[8:10]]


@pytest.mark.parametrize(
    "source", ["", "a.b_text_document", "a.b_text_document.bin", "a.b_text_document.idx", "a.b"]
)
def test_megatron_by_any_name_holds_out_its_last_documents(source, tmp_path):
    """The index alone says where a document ends, even if it has an end token inside."""
    documents = [[70, END, 71, END], *TRAIN]
    megatron(tmp_path / "a.b_text_document", documents)
    run(tmp_path / source, tmp_path / "out", validation_fraction=0.09)
    assert documents_of(tmp_path / "out") == [documents[:-3], documents[-3:]]


def test_one_long_document_is_cut_for_validation(tmp_path):
    ids = joined(DOCUMENTS)[:800]
    run(raw(tmp_path / "book.bin", ids), tmp_path / "out", validation_fraction=0.1)
    assert documents_of(tmp_path / "out") == [ended([ids[:720]]), ended([ids[720:]])]


def test_max_text_takes_a_share_of_both_parts(tmp_path):
    raw(tmp_path / "train.bin", [65] * 9000)
    raw(tmp_path / "val.bin", [66] * 1000)
    run(tmp_path, tmp_path / "out", max_text_mb=0.0025)
    assert documents_of(tmp_path / "out") == [ended([[65] * 2250]), ended([[66] * 250])]


@pytest.mark.parametrize("has_index", [False, True])
def test_stopped_after_every_block_it_writes_the_same_bytes(has_index, tmp_path, small_blocks):
    source = (
        megatron(tmp_path / "a", DOCUMENTS[:8]) if has_index else raw(tmp_path / "a.bin", joined(TRAIN[:8]))
    )
    run(source, tmp_path / "whole")
    settings, calls = Settings(source=str(source), out=tmp_path / "stopped", tokenizer="byte"), 1
    while prepare(settings, should_stop=lambda: True) is None:
        calls += 1
    whole, stopped = (
        {x.name: x.read_bytes() for x in (tmp_path / name).iterdir()} for name in ("whole", "stopped")
    )
    assert calls > 8 and whole == stopped


@long
def test_memory_does_not_grow_with_the_files(tmp_path, monkeypatch):
    monkeypatch.setattr(conversion, "BLOCK_TOKENS", 2**13)
    monkeypatch.setattr(_megatron, "_PIECE", 2**11)
    path = megatron(tmp_path / "a", [[65] * 10] * 120_000)
    tracemalloc.start()
    try:
        manifest, peak = run(path, tmp_path / "out"), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert sum(part["documents"] for part in manifest["parts"].values()) == 120_000
    assert peak < min(path.stat().st_size, path.with_suffix(".idx").stat().st_size) / 2


def cut(path, size):
    path.write_bytes(path.read_bytes()[:size])


def patch(path, at, data):
    old = path.read_bytes()
    path.write_bytes(old[:at] + data + old[at + len(data) :])


def weights():
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        archive.writestr("data.pkl", bytes(range(256)))
    return data.getvalue()


IDS = joined(TRAIN)
BROKEN = {
    "train.bin ends inside a token": lambda x: cut(raw(x / "train.bin", IDS), -1),
    "train.bin ends inside a token: .* multiple of 4": lambda x: cut(raw(x / "train.bin", IDS, "<u4"), -2),
    "val.bin has no tokens": lambda x: (raw(x / "train.bin", IDS), raw(x / "val.bin", [])),
    "train.bin ends in nothing but zeros": lambda x: raw(x / "train.bin", IDS + [0] * 5000),
    "train.bin has one token": lambda x: raw(x / "train.bin", [5]),
    "train.bin is only the pointer": lambda x: (x / "train.bin").write_text("version of-git-lfs/spec/v1\n"),
    "a.bin must have .* that its header names": lambda x: cut(llmc(x / "a.bin", IDS), -2),
    "a.bin ends inside its header": lambda x: cut(llmc(x / "a.bin", IDS), 100),
    "a.bin must have version 1 .* got 2": lambda x: patch(llmc(x / "a.bin", IDS), 4, b"\2"),
    "gpt2_124M.bin has no token ids: it is a model": lambda x: raw(x / "gpt2_124M.bin", [20240326, 3] * 99, "<i4"),
    "pytorch_model.bin has no token ids: it is a zip": lambda x: (x / "pytorch_model.bin").write_bytes(weights()),
    "half.bin has the id": lambda x: raw(x / "half.bin", np.random.default_rng(0).normal(size=999), "<f2"),
    "and train.bin.gz cannot be read": lambda x: raw(x / "train.bin.gz", IDS),
    "a.npy has no token ids: it is an array of other": lambda x: np.save(x / "a.npy", [0.5, 1.0]),
    "a.npy is not a whole array": lambda x: (np.save(x / "a.npy", IDS), cut(x / "a.npy", -8)),
    "a.npy has its ids column by column": lambda x: np.save(x / "a.npy", np.ones((3, 4), int).T),
    "a.idx is only an index: .* a.bin, which is missing": lambda x: megatron(x / "a", TRAIN).unlink(),
    "a_text_document.idx, which .* is missing": lambda x: raw(x / "a_text_document.bin", IDS),
    "one format, .*b_train.bin": lambda x: (megatron(x / "a_train", TRAIN), raw(x / "b_train.bin", IDS[:99])),
    "a.bin must have .* that a.idx lists": lambda x: cut(megatron(x / "a", TRAIN), -2),
    "a.idx must have .* for its 30 sequences": lambda x: cut(megatron(x / "a", TRAIN).with_suffix(".idx"), -8),
    "a.idx must begin with": lambda x: cut(megatron(x / "a", TRAIN).with_suffix(".idx"), 0),
    "a.idx must have .* type 11": lambda x: megatron(x / "a", TRAIN, code=11),
    "a.idx has Megatron's old format": lambda x: patch(megatron(x / "a", TRAIN).with_suffix(".idx"), 0, b"TNTIDX\0\0"),
    "a.idx is damaged": lambda x: patch(megatron(x / "a", TRAIN).with_suffix(".idx"), 34 + 4 * 30 + 8, b"\1"),
    "a.idx is damaged: its": lambda x: patch(megatron(x / "a", TRAIN).with_suffix(".idx"), 34 + 12 * 30 + 8, b"\x09"),
    "a.idx is of a multimodal": lambda x: patch(megatron(x / "a", TRAIN).with_suffix(".idx"), 10**6, b"\1" * 30),
    "a.bin has the number 0.5": lambda x: megatron(x / "a", [[1, 0.5]] * 9, "<f4"),
    "a.bin has the id -100 at position 1": lambda x: megatron(x / "a", [[1, -100]] * 9, "<i4"),
}  # fmt: skip


@pytest.mark.parametrize("message", BROKEN)
def test_a_broken_file_is_named_and_the_script_is_no_corpus(message, tmp_path):
    folder = tmp_path / "corpus"
    folder.mkdir()
    shutil.copy(__file__, folder / "prepare.py")
    (folder / "readme.md").write_text("# Our corpus\n")
    BROKEN[message](folder)
    with pytest.raises(ValueError, match=message):
        run(folder, tmp_path / "out", validation_fraction=0.5)
    assert not (tmp_path / "out" / "manifest.json").exists()
