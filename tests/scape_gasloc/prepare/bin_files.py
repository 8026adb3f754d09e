"""Writes token files as nanoGPT, llm.c and Megatron do, and reads back what `prepare` made of them."""

import itertools
import struct

import numpy as np

from scape_gasloc.data.document_index import open_documents
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings

END = 256
MEGATRON_TYPES = {"u1": 1, "i1": 2, "<i2": 3, "<i4": 4, "<i8": 5, "<f8": 6, "<f4": 7, "<u2": 8}
DOCUMENTS = [list(f"Document {i} says{' so' * (i % 7)}.".encode()) for i in range(40)]


def ended(documents):
    return [[*ids, END] for ids in documents]


def joined(documents):
    return list(itertools.chain(*documents))


def raw(path, ids, dtype="<u2"):
    path.parent.mkdir(parents=True, exist_ok=True)
    np.array(ids, dtype).tofile(path)
    return path


def llmc(path, ids, dtype="<u2"):
    header = np.zeros(256, "<i4")
    header[:3] = *{"<u2": (20240520, 1), "<u4": (20240801, 7)}[dtype], len(ids)
    path.write_bytes(header.tobytes() + np.array(ids, dtype).tobytes())
    return path


def megatron(prefix, documents, dtype="<u2", *, sequence=10**6, code=None):
    """Each document in sequences of at most this many tokens."""
    pieces = [[ids[i : i + sequence] for i in range(0, len(ids), sequence)] for ids in documents]
    lengths = np.array([len(piece) for piece in joined(pieces)], "<i4")
    pointers = (np.cumsum(lengths, dtype="<i8") - lengths) * np.dtype(dtype).itemsize
    firsts = np.cumsum([0, *map(len, pieces)], dtype="<i8")
    header = struct.pack("<QBQQ", 1, code or MEGATRON_TYPES[dtype], len(lengths), len(firsts))
    path = raw(prefix.with_name(f"{prefix.name}.bin"), joined(documents), dtype)
    path.with_suffix(".idx").write_bytes(
        b"MMIDIDX\0\0" + header + b"".join(x.tobytes() for x in (lengths, pointers, firsts))
    )
    return path


def run(source, out, **changes):
    return prepare(Settings(source=str(source), out=out, **{"tokenizer": "byte", "workers": 1} | changes))


def documents_of(out):
    """Those for training, and those for validation."""
    parts = []
    for split in ("train", "validation"):
        tokens = open_tokens(out / f"{split}.tokens", verify=True)
        parts.append(
            [tokens.tokens[a:b].tolist() for a, b in itertools.pairwise(open_documents(tokens).tolist())]
        )
    return parts
