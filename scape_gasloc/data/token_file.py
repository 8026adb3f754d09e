"""Reads and writes token files, which hold a fixed binary header and memory-mapped token ids.

Layout, little-endian: a header of 128 bytes (`_HEADER`, then zeros, then its CRC-32), then `count` ids of 2 or 4 bytes.
Nothing in the file is ever executed or unpickled. Ids have 2 bytes if `vocab_size <= 65536`, else 4, so that none can wrap.

Checks, by cost:
  every open    magic, version, header CRC, file length: constant time;
  verify=True   the payload's BLAKE2b checksum and every id against the vocabulary: one streaming pass in
                constant memory, for files up to `AUTO_VERIFY_BYTES` only;
  every batch   the ids of the batch against the vocabulary: one vectorised maximum.
"""

import dataclasses
import hashlib
import os
import pathlib
import struct
import zlib
from collections.abc import Iterable

import numpy as np
from numpy.typing import ArrayLike, NDArray

from scape_gasloc._files import replace_atomically
from scape_gasloc._shell_commands import here

AUTO_VERIFY_BYTES = 2**30
"""The largest payload that `open_tokens` checks, which takes a second or two."""

_MAGIC = b"SGTOKENS"
_VERSION = 1
TOKENS_OFFSET = 128
"""The number of bytes before the first id."""
_NAME_BYTES = 64
_DIGEST_BYTES = 16
# magic, version, bytes per token, vocabulary size, token count, payload BLAKE2b, tokenizer name
_HEADER = struct.Struct(f"<8sIIQQ{_DIGEST_BYTES}s{_NAME_BYTES}s")
_CRC = struct.Struct("<I")
_CHUNK_BYTES = 2**24
_MAX_VOCAB = 2**31  # Batches hold int32 ids.


@dataclasses.dataclass(frozen=True)
class TokenHeader:
    """Holds the header fields of a token file."""

    tokenizer_name: str
    vocab_size: int
    count: int
    dtype: np.dtype
    checksum: str

    def pack(self) -> bytes:
        name, checksum = self.tokenizer_name.encode(), bytes.fromhex(self.checksum)
        numbers = _VERSION, self.dtype.itemsize, self.vocab_size, self.count
        body = _HEADER.pack(_MAGIC, *numbers, checksum, name).ljust(TOKENS_OFFSET - _CRC.size, b"\0")
        return body + _CRC.pack(zlib.crc32(body))


def token_dtype(vocab_size: int) -> np.dtype:
    """Returns the narrowest of uint16 and uint32 that holds every id of the vocabulary."""
    if not 1 <= vocab_size <= _MAX_VOCAB:
        raise ValueError(
            f"vocab_size must be in [1, 2**31], got {vocab_size}. Pass the tokenizer's vocabulary size."
        )
    return np.dtype("<u2") if vocab_size <= 2**16 else np.dtype("<u4")


def one_sequence(ids: ArrayLike) -> NDArray[np.integer]:
    """Returns `ids` as an array, which may be empty. Raises ValueError unless they are one sequence of integers."""
    array = np.atleast_1d(np.asarray(ids))
    if array.size and (array.ndim != 1 or not np.issubdtype(array.dtype, np.integer)):
        raise ValueError(
            f"ids must be a 1-D array of integers, got shape {array.shape} and dtype {array.dtype}. "
            "Decode one sequence at a time."
        )
    return array


def check_ids(ids: NDArray[np.integer], vocab_size: int, first_position: int, source: str) -> None:
    """Raises ValueError if an id is outside [0, vocab_size). The ids start at `first_position` of `source`."""
    if ids.size == 0 or (int(np.max(ids)) < vocab_size and int(np.min(ids)) >= 0):
        return
    wrong = int(np.argmax((ids >= vocab_size) | (ids < 0)))
    raise ValueError(
        f"token ids must be in [0, {vocab_size}), the vocabulary of {source}; got id {ids[wrong]} "
        f"at position {first_position + wrong}. Encode the text with the tokenizer of this vocabulary."
    )


def write_tokens(
    path: str | os.PathLike[str], chunks: Iterable[ArrayLike], vocab_size: int, tokenizer_name: str
) -> TokenHeader:
    """Writes the concatenation of `chunks` to a token file, in constant memory.

    The file gets its name when it is complete and on disk, and then replaces an older one in one step. An error leaves
    nothing behind.

    Args:
      path: the file. Its folder is created if needed.
      chunks: 1-D integer arrays or lists of ids. Some may be empty, but not all.
      vocab_size: the tokenizer's number of ids. Every id must be below it.
      tokenizer_name: is recorded in the header and has at most 64 bytes.
    """
    path, dtype = pathlib.Path(path), token_dtype(vocab_size)
    name_bytes = len(tokenizer_name.encode())
    if not 0 < name_bytes <= _NAME_BYTES or "\0" in tokenizer_name:
        raise ValueError(
            f"tokenizer_name must have 1 to {_NAME_BYTES} bytes and no NUL, got {tokenizer_name!r} "
            f"({name_bytes} bytes). Use a short name."
        )
    count, digest = 0, hashlib.blake2b(digest_size=_DIGEST_BYTES)
    with replace_atomically(path) as file:
        file.write(bytes(TOKENS_OFFSET))  # The header follows when the count and the checksum are known.
        for chunk in chunks:
            ids = np.asarray(chunk)
            if ids.ndim != 1 or (ids.size and not np.issubdtype(ids.dtype, np.integer)):
                raise ValueError(
                    f"chunks for {path} must be 1-D arrays of integers, got shape {ids.shape} and dtype "
                    f"{ids.dtype} after {count} tokens. Flatten the ids and give them an integer dtype."
                )
            check_ids(ids, vocab_size, count, f"tokenizer {tokenizer_name!r}")
            payload = ids.astype(dtype).tobytes()
            digest.update(payload)
            file.write(payload)
            count += ids.size
        if count == 0:
            raise ValueError(f"there are no tokens to write to {path}. Check that the corpus has text.")
        header = TokenHeader(tokenizer_name, vocab_size, count, dtype, digest.hexdigest())
        file.seek(0)
        file.write(header.pack())
    return header


@dataclasses.dataclass(frozen=True)
class TokenFile:
    """Represents an open token file, whose `tokens` are a read-only memory map of all ids.

    While it is open, the file may be replaced, as `write_tokens` does, but not cut short in place.
    """

    path: pathlib.Path
    header: TokenHeader
    # A plain array over the map: slicing `np.memmap` itself costs several times more per slice.
    tokens: NDArray[np.unsignedinteger] = dataclasses.field(repr=False)

    def __len__(self) -> int:
        return self.header.count

    @property
    def vocab_size(self) -> int:
        return self.header.vocab_size

    @property
    def tokenizer_name(self) -> str:
        return self.header.tokenizer_name

    def read_windows(self, starts: ArrayLike, length: int) -> NDArray[np.int32]:
        """Returns `tokens[s : s + length]` for each s in `starts`, and checks the ids against the vocabulary."""
        starts = np.asarray(starts, np.int64)
        if starts.size and not (0 <= starts.min() and starts.max() + length <= len(self)):
            raise ValueError(
                f"windows of {length} tokens must lie inside the {len(self)} tokens of {self.path}, got "
                f"starts from {starts.min()} to {starts.max()}. Use starts up to {len(self) - length}."
            )
        # A loop over rows is several times faster than one indexed gather, which computes B x L positions.
        windows = np.empty((starts.size, length), self.tokens.dtype)
        for row, start in enumerate(starts.tolist()):
            windows[row] = self.tokens[start : start + length]
        if windows.size and windows.max() >= self.vocab_size:
            row = int(np.argmax((windows >= self.vocab_size).any(axis=1)))
            check_ids(windows[row], self.vocab_size, int(starts[row]), str(self.path))
        return windows.astype(np.int32)


def open_tokens(path: str | os.PathLike[str], *, verify: bool = True) -> TokenFile:
    """Opens a token file. With `verify`, a file of up to `AUTO_VERIFY_BYTES` has its checksum and all its ids checked.

    Raises FileNotFoundError if the file does not exist, and ValueError if it is damaged or not a token file.
    """
    path = pathlib.Path(path)
    if not path.exists():
        raise FileNotFoundError(here(f"no token file at {path}. Make one with scape-gasloc prepare."))
    if not path.is_file():
        raise ValueError(f"a token file must be a regular file, got {path}. Name the file itself.")
    header = _read_token_file_header(path)
    tokens = np.asarray(np.memmap(path, header.dtype, "r", offset=TOKENS_OFFSET, shape=(header.count,)))
    if verify and tokens.nbytes <= AUTO_VERIFY_BYTES:
        _verify_tokens(path, header, tokens)
    return TokenFile(path, header, tokens)


def bytes_of_file(block: bytes, path: str) -> int:
    """Returns the size of the token file that starts with this header. Raises ValueError if the header is invalid."""
    header = _parse_header(block, path)
    return TOKENS_OFFSET + header.count * header.dtype.itemsize


def _read_token_file_header(path: pathlib.Path) -> TokenHeader:
    """Returns a file's header. Raises ValueError if the file's size does not fit it."""
    with open(path, "rb") as file:
        block = file.read(TOKENS_OFFSET)
    header = _parse_header(block, str(path))
    expected, size = bytes_of_file(block, str(path)), path.stat().st_size
    if size != expected:
        raise ValueError(
            f"{path} must have {expected} bytes for its {header.count} tokens, got {size}. Write the file again."
        )
    return header


def _parse_header(block: bytes, path: str) -> TokenHeader:
    """Returns the header in a file's first bytes, or raises ValueError that says what is wrong with it."""
    if block[: len(_MAGIC)] != _MAGIC:
        advice = here(
            "Make token files with scape-gasloc prepare, or scape_gasloc.data.token_file.write_tokens."
        )
        raise ValueError(
            f"a token file must start with {_MAGIC!r}, got {block[: len(_MAGIC)]!r} in {path}, which is another kind of "
            f"file. {advice}"
        )
    remedy = "Write the file again."
    if len(block) < TOKENS_OFFSET:
        raise ValueError(
            f"{path} is truncated: it has {len(block)} bytes, but a token file's header alone has {TOKENS_OFFSET}. {remedy}"
        )
    body, (crc,) = block[: -_CRC.size], _CRC.unpack(block[-_CRC.size :])
    _, version, item_bytes, vocab_size, count, digest, name = _HEADER.unpack_from(body)
    if version != _VERSION:
        raise ValueError(f"token file version must be {_VERSION}, got {version} in {path}. {remedy}")
    if zlib.crc32(body) != crc:
        raise ValueError(
            f"the header of {path} is damaged: its CRC-32 is {zlib.crc32(body):#x}, not {crc:#x}. {remedy}"
        )
    # A faulty program may write a wrong header with a good CRC.
    valid = item_bytes in (2, 4) and count >= 1 and 1 <= vocab_size <= _MAX_VOCAB
    if not valid or item_bytes < token_dtype(vocab_size).itemsize:
        raise ValueError(
            f"the header of {path} is not valid: it lists {count} tokens of {item_bytes} bytes for a vocabulary of "
            f"{vocab_size} ids. {remedy}"
        )
    dtype = np.dtype(f"<u{item_bytes}")
    return TokenHeader(name.rstrip(b"\0").decode(errors="replace"), vocab_size, count, dtype, digest.hex())


def _verify_tokens(path: pathlib.Path, header: TokenHeader, tokens: NDArray[np.unsignedinteger]) -> None:
    """Raises ValueError unless the tokens have the header's checksum, and all are in its vocabulary."""
    checksum = hashlib.blake2b(tokens.data, digest_size=_DIGEST_BYTES).hexdigest()
    if checksum != header.checksum:
        raise ValueError(
            f"the tokens of {path} are damaged: their BLAKE2b is {checksum}, not {header.checksum}. Write the file again."
        )
    step = _CHUNK_BYTES // header.dtype.itemsize
    for start in range(0, header.count, step):
        check_ids(tokens[start : start + step], header.vocab_size, start, str(path))
