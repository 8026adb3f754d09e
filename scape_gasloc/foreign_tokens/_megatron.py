"""Reads the .idx of Megatron-LM, NeMo and GPT-NeoX, which says what is in the .bin of the same name.

Layout, little-endian, as megatron.core.datasets.indexed_dataset writes it: `_HEADER`; the length of each sequence in int32;
its first byte in the .bin in int64; the first sequence of each document, and the number of sequences, in int64; and in a
multimodal data set a byte for each sequence, 0 for text. It may have a billion entries, so it is read in pieces.
"""

import bisect
import pathlib
import struct
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

MAGIC, OLD_MAGIC = b"MMIDIDX\0\0", b"TNTIDX\0\0"
_HEADER = struct.Struct("<9sQBQQ")  # magic, version, code of the type, sequences, entries for documents
_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 6: "<f8", 7: "<f4", 8: "<u2"}
_PIECE = 2**18
_AGAIN = "Copy or make both files again."


class FileArray:
    """Reads slices of a one-dimensional array that is stored in a file."""

    def __init__(self, path: pathlib.Path, dtype: Any, offset: int, count: int):
        self.path, self.dtype, self.offset, self.count = path, np.dtype(dtype), offset, count
        self.end = offset + count * self.dtype.itemsize

    def read(self, start: int, stop: int) -> NDArray[Any]:
        """Reads the entries from `start` to `stop`, clipped to the end. A memory map would keep them all resident."""
        count = max(0, min(stop, self.count) - start)
        numbers = np.fromfile(self.path, self.dtype, count, offset=self.offset + start * self.dtype.itemsize)
        if len(numbers) < count:
            raise ValueError(
                f"{self.path} became shorter while it was read. Start again when it is complete."
            )
        return numbers

    def chunks(self) -> Iterator[NDArray[Any]]:
        return (self.read(start, start + _PIECE) for start in range(0, self.count, _PIECE))

    def count_below(self, value: int) -> int:
        """Counts the entries below `value` by binary search. The array must be sorted."""
        return bisect.bisect_left(range(self.count), value, key=lambda i: int(self.read(i, i + 1)[0]))


class Index:
    """Opens a Megatron index and validates it against its .bin, whose contents are `ids`."""

    def __init__(self, path: pathlib.Path, bin_path: pathlib.Path):
        self._path = path
        code, sequences, documents = self._read_index_header()
        lengths = FileArray(path, "<i4", _HEADER.size, sequences)
        self._pointers = FileArray(path, "<i8", lengths.end, sequences)
        self._documents = FileArray(path, "<i8", self._pointers.end, documents)
        index_bytes, expected_bytes = path.stat().st_size, self._documents.end
        # An index may end with a byte for the mode of each sequence.
        mode_bytes = index_bytes - expected_bytes
        if mode_bytes not in (0, sequences):
            raise ValueError(
                f"{path} must have {expected_bytes:,} bytes for its {sequences:,} sequences, got {index_bytes:,}. {_AGAIN}"
            )
        if any(modes.any() for modes in FileArray(path, "i1", expected_bytes, mode_bytes).chunks()):
            raise ValueError(f"{path} is of a multimodal data set, and only text can be converted.")
        count = sum(int(piece.sum(dtype=np.int64)) for piece in lengths.chunks())
        bin_bytes = bin_path.stat().st_size
        dtype = np.dtype(_TYPES[code])
        # Versions differ in which code has which width of float, so the file's size decides.
        if dtype.kind == "f" and bin_bytes in (4 * count, 8 * count):
            dtype = np.dtype("<f4" if bin_bytes == 4 * count else "<f8")
        self.ids = FileArray(bin_path, dtype, 0, count)
        if bin_bytes != self.ids.end:
            raise ValueError(
                f"{bin_path} must have {self.ids.end:,} bytes for the {count:,} tokens that {path.name} lists, got "
                f"{bin_bytes:,}. {_AGAIN}"
            )
        self._check_order(lengths)

    def _read_index_header(self) -> tuple[int, int, int]:
        """Returns the code of the ids' type, the number of sequences and the number of entries for documents."""
        with open(self._path, "rb") as file:
            head = file.read(_HEADER.size)
        if head.startswith(OLD_MAGIC):
            raise ValueError(
                f"{self._path} has Megatron's old format 'lazy' or 'cached', which cannot be read. Make it again with "
                "--dataset-impl mmap."
            )
        if len(head) < _HEADER.size or not head.startswith(MAGIC):
            raise ValueError(
                f"{self._path} must begin with the {_HEADER.size} bytes of Megatron's header, {MAGIC[:7]!r} first, got "
                f"{head[:12]!r}. {_AGAIN}"
            )
        _, version, code, sequences, documents = _HEADER.unpack(head)
        if version != 1 or code not in _TYPES:
            raise ValueError(
                f"{self._path} must have version 1 and a type from 1 to 8, got version {version} and type {code}. Make it "
                "with Megatron's tools/preprocess_data.py."
            )
        return code, sequences, documents

    def _check_order(self, lengths: FileArray) -> None:
        """Raises ValueError unless the sequences lie end to end in the .bin, and the documents' first sequences ascend."""
        end, is_ordered = 0, True
        for length, pointers in zip(lengths.chunks(), self._pointers.chunks(), strict=True):
            sizes = length.astype(np.int64) * self.ids.dtype.itemsize
            ends = end + np.cumsum(sizes)
            is_ordered &= bool(sizes.min() >= 0) and np.array_equal(ends - sizes, pointers)
            end = int(ends[-1])
        previous = 0
        for firsts in self._documents.chunks():
            is_ordered &= bool(np.diff(firsts, prepend=previous).min() >= 0 and firsts.max() <= lengths.count)
            previous = int(firsts[-1])
        if not is_ordered:
            raise ValueError(
                f"{self._path} is damaged: its sequences or documents do not follow each other. {_AGAIN}"
            )

    def starts(self, after: int, up_to: int) -> NDArray[np.int64]:
        """Returns the token positions p with after < p <= up_to at which a document begins, sorted and without repeats.

        The index has the byte offset of each sequence, and the first sequence of each document.
        """
        id_bytes = self.ids.dtype.itemsize
        # The sequences from `first` to before `last` begin in this range.
        first, last = (self._pointers.count_below(position * id_bytes + 1) for position in (after, up_to))
        offsets = self._pointers.read(first, last)
        if self._documents.count > 1:  # Else its writer never ended a document, and each sequence is one.
            first_document, last_document = map(self._documents.count_below, (first, last))
            first_sequences = self._documents.read(first_document, last_document)
            offsets = offsets[first_sequences - first]
        return np.unique(offsets // id_bytes)
