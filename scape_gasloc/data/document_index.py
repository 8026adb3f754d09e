"""Reads the index NAME.documents, which records where each document of NAME.tokens starts.

Layout, little-endian: a header of 128 bytes (`_HEADER`, then zeros, then its CRC-32), then count + 1 numbers of 8 bytes: the
position of the first token of each document, and the number of tokens. The header contains the checksum of the tokens, so
that the index of another file is an error.
"""

import dataclasses
import hashlib
import os
import pathlib
import struct
import zlib

import numpy as np
from numpy.typing import NDArray

from scape_gasloc._shell_commands import here
from scape_gasloc.data.token_file import TokenFile

HEADER_BYTES = 128
_MAGIC = b"SGDOCIDX"
_VERSION = 1
# magic, version, bytes per number, documents, BLAKE2b of the numbers, BLAKE2b of the tokens
_HEADER = struct.Struct("<8sIIQ16s16s")
_CRC = struct.Struct("<I")


@dataclasses.dataclass(frozen=True)
class IndexHeader:
    """Holds the header fields of a document index."""

    count: int
    checksum: str
    tokens_checksum: str

    def pack(self) -> bytes:
        digests = bytes.fromhex(self.checksum), bytes.fromhex(self.tokens_checksum)
        body = _HEADER.pack(_MAGIC, _VERSION, 8, self.count, *digests).ljust(HEADER_BYTES - _CRC.size, b"\0")
        return body + _CRC.pack(zlib.crc32(body))


def open_documents(tokens: TokenFile, path: str | os.PathLike[str] | None = None) -> NDArray[np.uint64]:
    """Returns the boundaries b: document i is `tokens.tokens[b[i] : b[i + 1]]`, including the token that ends it.

    `path` is the index, by default the one next to the token file. Raises FileNotFoundError if it does not exist, and
    ValueError if it is damaged or belongs to other tokens.
    """
    path = tokens.path.with_suffix(".documents") if path is None else pathlib.Path(path)
    if not path.exists():
        raise FileNotFoundError(here(f"no index of documents at {path}. Make one with scape-gasloc prepare."))
    with open(path, "rb") as file:
        block = file.read(HEADER_BYTES)
    remedy = "Prepare the data again."
    if len(block) < HEADER_BYTES or block[: len(_MAGIC)] != _MAGIC:
        raise ValueError(
            f"an index of documents must start with {_MAGIC!r}, got {block[:8]!r} in {path}. {remedy}"
        )
    body, (crc,) = block[: -_CRC.size], _CRC.unpack(block[-_CRC.size :])
    _, version, width, count, digest, tokens_digest = _HEADER.unpack_from(body)
    size = path.stat().st_size
    if zlib.crc32(body) != crc or (version, width) != (_VERSION, 8) or size != HEADER_BYTES + 8 * (count + 1):
        raise ValueError(
            f"the header of {path} is damaged, or its {size} bytes are not those of {count} documents. {remedy}"
        )
    if tokens_digest.hex() != tokens.header.checksum:
        raise ValueError(f"{path} is an index of other tokens than those in {tokens.path}. {remedy}")
    starts = np.asarray(np.memmap(path, "<u8", "r", offset=HEADER_BYTES, shape=(count + 1,)))
    checksum = hashlib.blake2b(starts.data, digest_size=16).digest()
    if checksum != digest or starts[0] != 0 or starts[-1] != len(tokens):
        raise ValueError(f"the numbers of {path} are damaged. {remedy}")
    return starts
