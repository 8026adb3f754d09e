"""Opens one file of token ids that another trainer wrote, or says what else the file is.

nanoGPT's has nothing but ids in uint16, and its forks for larger vocabularies take wider ones. llm.c's, which modded-nanogpt
uses too, has 256 int32 before them: magic, version, number of tokens (dev/data/data_common.py). Megatron's has an index.
build-nanogpt's .npy has NumPy's header. OLMo's .npy and datatrove's .ds are like nanoGPT's.
"""

import dataclasses
import pathlib
import re

import numpy as np
from numpy.lib.format import MAGIC_PREFIX
from numpy.typing import NDArray

from scape_gasloc.foreign_tokens import _megatron
from scape_gasloc.foreign_tokens._megatron import FileArray, Index
from scape_gasloc.text._discovery import is_lfs_pointer

BIN, IDX = ".bin", ".idx"
SUFFIXES = (BIN, ".npy", ".ds")
NANOGPT, LLMC, MEGATRON, NUMPY = "nanoGPT", "llm.c", "Megatron", "NumPy"
TEXT = "text"
_LLMC_TYPES = {20240520: (1, "<u2"), 20240801: (7, "<u4")}  # magic -> version, type
_LLMC_HEADER_BYTES = 1024
_LLMC_MAGICS = range(20240101, 20250101)  # All its files begin with a date.
_SAMPLE_BYTES = 2**16
_UNWRITTEN = 4096  # zeros at the end, which no text has
# Long enough that ids will not begin so by chance.
_OTHER_KINDS = {
    b"PK\x03\x04": "a zip archive, as PyTorch saves weights",
    b"\x80\x02\x8a\x0a": "weights that PyTorch saved",
    b"GGUF": "weights in the format GGUF",
    b"lmgg": "weights in the format GGML",
    b"tjgg": "weights in the format GGML",
    b"\x7fELF": "a program",
    b"\x1f\x8b\x08\x00": "compressed by gzip",
    b"\x1f\x8b\x08\x08": "compressed by gzip",
    b"\x28\xb5\x2f\xfd": "compressed by zstd",
    b"SGTOKENS": "a token file of this trainer, which needs no conversion",
}
_NUMPY_INTEGERS = re.compile(rb"'descr': '.[iu]\d'")
_CONTROLS = re.compile(rb"[\x00-\x08\x0e-\x1f]")
_MEGATRON_NAME = re.compile(r"_(document|sentence)\Z")  # how its preprocess_data.py ends a name


@dataclasses.dataclass(frozen=True)
class BinFile:
    """Represents an open file of token ids. Only Megatron's has an `index` of its documents."""

    kind: str
    ids: FileArray
    index: Index | None = None

    @property
    def path(self) -> pathlib.Path:
        return self.ids.path

    def read(self, start: int, stop: int) -> NDArray[np.integer]:
        ids = self.ids.read(start, stop)
        if ids.dtype.kind != "f":
            return ids
        is_id = (np.abs(ids) < 2**31) & (ids == np.floor(ids))  # Megatron may store ids as floats.
        wrong = np.flatnonzero(~is_id)
        if wrong.size:
            raise ValueError(
                f"{self.path} has the number {ids[wrong[0]]} at position {start + wrong[0]:,}, which is not a token id. "
                "Choose only token files by --files."
            )
        return ids.astype(np.int64)


def _read_head(path: pathlib.Path, size: int = 64) -> bytes:
    with open(path, "rb") as file:
        return file.read(size)


def _uint32(head: bytes) -> int:
    """Parses the first four bytes as a little-endian unsigned integer."""
    return int.from_bytes(head[:4], "little")


def has_tokens(path: pathlib.Path) -> bool:
    """Returns whether a .bin, even a missing one, has a token header, an index, or a Megatron-style name."""
    index = path.with_suffix(IDX)
    if index.is_file():
        head = _read_head(index)
        if head.startswith((_megatron.MAGIC, _megatron.OLD_MAGIC)) or is_lfs_pointer(head):
            return True
    if not path.is_file():
        return False
    return _uint32(_read_head(path)) in _LLMC_TYPES or bool(_MEGATRON_NAME.search(path.stem))


def other_format(path: pathlib.Path) -> str | None:
    """Names the format of a .bin that certainly holds no token ids, or returns None."""
    if not path.is_file() or has_tokens(path):
        return None
    head = _read_head(path, 4096)
    if _uint32(head) in _LLMC_MAGICS:
        return "a model, a tokenizer or a benchmark of llm.c"
    if head.startswith(MAGIC_PREFIX):
        return None if _NUMPY_INTEGERS.search(head) else "an array of other values than integers"
    if head[8:10] == b'{"' and head[4:8] == bytes(4):  # a small length in eight bytes, and then JSON
        return "weights in the format safetensors"
    # Text has no control characters, and is valid UTF-8 but for the last character, which may be cut.
    if head and not _CONTROLS.search(head) and "\ufffd" not in head.decode("utf-8", "replace")[:-1]:
        return None if is_lfs_pointer(head) else TEXT
    return next((kind for mark, kind in _OTHER_KINDS.items() if head.startswith(mark)), None)


def open_bin(path: pathlib.Path, raw_type: np.dtype | None = None) -> BinFile:
    """Opens and validates a .bin and its .idx, if any. `raw_type` overrides the guessed dtype of a headerless file."""
    index = path.with_suffix(IDX)
    if not path.is_file():
        raise ValueError(
            f"{index} is only an index: its tokens are in {path.name}, which is missing. Copy that file too."
        )
    for file in (path, index):
        if file.is_file() and is_lfs_pointer(_read_head(file)):
            raise ValueError(
                f"{file} is only the pointer that Git LFS puts in the place of a file. Run `git lfs pull` there."
            )
    if kind := other_format(path):
        raise ValueError(f"{path} has no token ids: it is {kind}.")
    if _uint32(_read_head(path)) in _LLMC_TYPES:
        opened = BinFile(LLMC, _open_llmc(path))
    elif _read_head(path).startswith(MAGIC_PREFIX):
        opened = BinFile(NUMPY, _open_numpy(path))
    elif index.is_file():
        checked = Index(index, path)
        opened = BinFile(MEGATRON, checked.ids, checked)
    elif _MEGATRON_NAME.search(path.stem):
        raise ValueError(
            f"{path} is Megatron's, and {index.name}, which has its type and its documents, is missing. Copy that file too."
        )
    else:
        opened = BinFile(NANOGPT, _open_headerless(path, raw_type))
    if not opened.ids.count:
        raise ValueError(f"{path} has no tokens. Copy or make it again, or remove it.")
    return opened


def _open_numpy(path: pathlib.Path) -> FileArray:
    try:
        array = np.load(path, mmap_mode="r")
    except ValueError as error:
        raise ValueError(f"{path} is not a whole array: {error}. Copy or download it again.") from None
    if not array.flags.c_contiguous:
        raise ValueError(f"{path} has its ids column by column. Save the array's ravel() instead.")
    return FileArray(path, array.dtype, array.offset, array.size)


def _open_llmc(path: pathlib.Path) -> FileArray:
    """Opens a file of llm.c, whose header begins with three 32-bit numbers: magic, version and the number of tokens."""
    head, size = _read_head(path), path.stat().st_size
    magic, found_version, count = (_uint32(head[offset:]) for offset in (0, 4, 8))
    version, dtype = _LLMC_TYPES[magic]
    if size < _LLMC_HEADER_BYTES:
        raise ValueError(f"{path} ends inside its header, after {size} bytes. Copy or download it again.")
    if found_version != version:
        raise ValueError(
            f"{path} must have version {version} of llm.c's format, got {found_version}. Write it with llm.c's script."
        )
    ids = FileArray(path, dtype, offset=_LLMC_HEADER_BYTES, count=count)
    if size != ids.end:
        raise ValueError(
            f"{path} must have {ids.end:,} bytes for the {ids.count:,} tokens that its header names, got {size:,}. Copy or "
            "download it again."
        )
    return ids


def _open_headerless(path: pathlib.Path, dtype: np.dtype | None) -> FileArray:
    """Opens a file of bare token ids, as nanoGPT writes them. Without `dtype`, it is guessed from the first ids."""
    dtype = _guess_dtype(_read_head(path, _SAMPLE_BYTES)) if dtype is None else dtype
    count, rest = divmod(path.stat().st_size, dtype.itemsize)
    if rest:
        raise ValueError(
            f"{path} ends inside a token: its {path.stat().st_size:,} bytes are no multiple of {dtype.itemsize}. Copy or "
            "make it again."
        )
    ids = FileArray(path, dtype, 0, count)
    # nanoGPT makes the file at its full size, and then fills it.
    if count and not ids.read(max(0, count - _UNWRITTEN), count).any():
        raise ValueError(
            f"{path} ends in nothing but zeros, so it was not written to its end. Make it again."
        )
    return ids


def _guess_dtype(head: bytes) -> np.dtype:
    """Guesses the dtype of a headerless file's ids from its first bytes: int64, uint32, or by default uint16.

    Ids are small and little-endian, so a wide type shows in upper halves that are all zero or nearly so.
    """
    if len(head) < 64:  # too few ids to tell
        return np.dtype("<u2")
    head = head[: len(head) // 8 * 8]
    max_lower_32, max_upper_32 = np.frombuffer(head, "<u4").reshape(-1, 2).max(axis=0)
    if max_lower_32 and not max_upper_32:
        return np.dtype("<i8")
    max_lower_16, max_upper_16 = np.frombuffer(head, "<u2").reshape(-1, 2).max(axis=0)
    # With a vocabulary of up to 2**20 ids, the upper halves stay below 16, and the lower ones take any value.
    is_large_vocabulary = max_upper_16 < 16 and max_lower_16 >= 256
    return np.dtype("<u4" if max_lower_16 and (not max_upper_16 or is_large_vocabulary) else "<u2")
