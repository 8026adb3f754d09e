"""Writes one split's tokens and document boundaries incrementally. A restart resumes from the last `commit`."""

import hashlib
import os
import pathlib
from typing import BinaryIO

import numpy as np

from scape_gasloc.data._packing import PROMPTS
from scape_gasloc.data.document_index import HEADER_BYTES, IndexHeader
from scape_gasloc.data.token_file import TOKENS_OFFSET, TokenHeader, token_dtype
from scape_gasloc.prepare._encoder import Part

_CHUNK_BYTES = 2**22


class _Appender:
    """Appends to a file after its first `payload_bytes`, updating a checksum. `finish` writes the header."""

    def __init__(self, path: pathlib.Path, header_bytes: int, payload_bytes: int):
        self.checksum = hashlib.blake2b(digest_size=16)
        self._file: BinaryIO = open(path, "r+b" if payload_bytes else "w+b")
        size = os.fstat(self._file.fileno()).st_size
        if payload_bytes and size < header_bytes + payload_bytes:
            self._file.close()
            raise ValueError(
                f"{path} has {size} bytes, but {header_bytes + payload_bytes} were written to it before the interruption. "
                "Start again with --restart."
            )
        self._file.truncate(header_bytes + payload_bytes)  # drops what came after the last commit
        self._file.seek(header_bytes)
        while payload_bytes:  # The checksum must cover what is kept, too.
            data = self._file.read(min(payload_bytes, _CHUNK_BYTES))
            self.checksum.update(data)
            payload_bytes -= len(data)

    def add(self, data: bytes) -> None:
        self.checksum.update(data)
        self._file.write(data)

    def commit(self) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())

    def finish(self, header: bytes) -> None:
        self._file.seek(0)
        self._file.write(header)
        self.commit()
        self.close()

    def close(self) -> None:
        self._file.close()


def _finish_index(file: _Appender, pieces: int, tokens_checksum: str) -> str:
    """Writes the header of an index that cuts a token file into so many pieces, and returns the index's checksum."""
    header = IndexHeader(count=pieces, checksum=file.checksum.hexdigest(), tokens_checksum=tokens_checksum)
    file.finish(header.pack())
    return header.checksum


class PartWriter:
    """Writes NAME.tokens, NAME.documents, and NAME.prompts if there are any.

    `name` is "train" or "validation". `tokens`, `documents` and `prompts` count what an earlier call committed, which is
    kept. A prompt is a run of tokens that the loss leaves out.
    """

    def __init__(
        self,
        folder: pathlib.Path,
        name: str,
        vocab_size: int,
        tokens: int = 0,
        documents: int = 0,
        prompts: int = 0,
    ):
        self._dtype, self._vocab_size = token_dtype(vocab_size), vocab_size
        self.tokens, self.documents = tokens, documents
        self._tokens = _Appender(folder / f"{name}.tokens", TOKENS_OFFSET, tokens * self._dtype.itemsize)
        # Both indexes hold uint64 positions and begin with a 0: one more per document, and two per prompt.
        starts_bytes = 8 * (documents + 1) if documents else 0
        self._starts = _Appender(folder / f"{name}.documents", HEADER_BYTES, starts_bytes)
        if not documents:
            self._starts.add(bytes(8))
        self._prompts_path, self._prompt_count = folder / f"{name}{PROMPTS}", prompts
        prompts_bytes = 8 * (2 * prompts + 1)
        self._prompts = _Appender(self._prompts_path, HEADER_BYTES, prompts_bytes) if prompts else None

    def add(self, part: Part) -> None:
        """Appends a part's tokens, the end of each document, and the start and end of each prompt, as uint64 positions."""
        ends = self.tokens + np.cumsum(part.lengths, dtype=np.int64)
        self._tokens.add(part.ids)
        self._starts.add(ends.astype("<u8").tobytes())
        if len(part.prompts):
            if self._prompts is None:
                self._prompts = _Appender(self._prompts_path, HEADER_BYTES, payload_bytes=0)
                self._prompts.add(bytes(8))  # the first position, 0
            self._prompts.add((self.tokens + part.prompts).astype("<u8").tobytes())
            self._prompt_count += len(part.prompts)
        self.tokens += part.tokens
        self.documents += len(part.lengths)

    def commit(self) -> None:
        """Puts everything so far on disk."""
        for file in filter(None, (self._tokens, self._starts, self._prompts)):
            file.commit()

    def finish(self, tokenizer_name: str) -> dict[str, str]:
        """Writes each file's header and closes it. Returns the checksums, by the files' suffixes."""
        tokens_checksum = self._tokens.checksum.hexdigest()
        header = TokenHeader(
            tokenizer_name, self._vocab_size, count=self.tokens, dtype=self._dtype, checksum=tokens_checksum
        )
        self._tokens.finish(header.pack())
        checksums = {"tokens": tokens_checksum}
        checksums["documents"] = _finish_index(self._starts, self.documents, tokens_checksum)
        if self._prompts is not None:
            # This index cuts all tokens into pieces, so its last position is their number. The pieces alternate: one that
            # counts in the loss, which may be empty, stands before each prompt and after the last.
            self._prompts.add(self.tokens.to_bytes(8, "little"))
            pieces = 2 * self._prompt_count + 1
            checksums["prompts"] = _finish_index(self._prompts, pieces, tokens_checksum)
        return checksums

    def close(self) -> None:
        for file in filter(None, (self._tokens, self._starts, self._prompts)):
            file.close()
