"""Reads a checkpoint's arrays, and builds the index that merges the per-process databases.

Orbax writes an item as Zarr arrays in TensorStore's OCDBT format: a database for each process, ITEM/ocdbt.process_N, and an
index over all of them, ITEM/manifest.ocdbt. TensorStore is called directly here, since Orbax finds these files by patterns
and listings, which fail for a path with brackets, on a file system that shows a file late, and in S3.
"""

import contextlib
import dataclasses
import functools
import itertools
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import tensorstore as ts

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place, names_below

INDEX = "manifest.ocdbt"
PART = "ocdbt.process_"
# As Orbax sets them: the whole index is one node.
_CONFIG = {"manifest_kind": "single", "max_inline_value_bytes": 1024, "max_decoded_node_bytes": 100_000_000}
# Orbax mistakes the first pattern for a bucket. TensorStore rejects backslashes and invalid UTF-8.
_UNSUPPORTED_PATH = re.compile(r"^/(gs|s3|az|hf)/|[\\\udc80-\udcff]|\.__lock")

Block = tuple[tuple[int, int], ...]  # start and stop along each axis


@dataclasses.dataclass(frozen=True)
class StoredArray:
    """Reads blocks of one array of `item`. It is opened only then, since a host may have none of it."""

    item: Place
    open: Callable[[], ts.TensorStore]

    def read(self, block: Block) -> np.ndarray:
        view = self.open()[tuple(slice(*pair) for pair in block)]
        return _retry(self.item, lambda: view.read().result())

    def sum_workers(self, block: Block) -> np.ndarray:
        """Sums a block over its first axis in float32. It holds one chunk at a time, the least that can be decompressed."""
        chunk_shape: Any = self.open().chunk_layout.read_chunk.shape
        edges = []  # along each axis: the block's bounds, and the chunks' boundaries between them
        for (start, stop), size in zip(block, chunk_shape, strict=True):
            first_boundary = start - start % size + size
            edges.append([start, *range(first_boundary, stop, size), stop])
        total = np.zeros(shape_of(block[1:]), np.float32)
        for chunk in itertools.product(*map(itertools.pairwise, edges)):
            for row in self.read(chunk):
                total[slices_in(block[1:], chunk[1:])] += row
        return total


def shape_of(block: Block) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in block)


def slices_in(block: Block, part: Block) -> tuple[slice, ...]:
    """Returns the index of `part` in an array that holds `block`."""
    return tuple(slice(a - origin, b - origin) for (a, b), (origin, _) in zip(part, block, strict=True))


def block_of(index: Any, shape: tuple[int, ...]) -> Block:
    """Returns the bounds of a shard, given its slices."""
    return tuple(part.indices(size)[:2] for part, size in zip(index, shape, strict=True))


@contextlib.contextmanager
def open_item(item: Place) -> Iterator[Callable[[str, tuple[int, ...], np.dtype], StoredArray]]:
    """Yields a function that takes an array's path, saved shape and dtype, and returns a reader for it.

    `item` is the folder of one saved tree, such as params. Nothing is opened before the first read.
    """

    @functools.cache
    def database() -> ts.KvStore:
        spec = stack.enter_context(_kvstore_spec(item))
        if (item / INDEX).is_file():
            return _retry(item, lambda: ts.KvStore.open({"driver": "ocdbt", "base": spec}).result())
        # Earlier versions wrote no index below a folder with brackets in its name.
        merged, _ = _retry(item, lambda: _merge_databases(spec, _ocdbt_names(names_below(item))))
        return merged

    @functools.cache
    def open_array(path: str, shape: tuple[int, ...], dtype: np.dtype) -> ts.TensorStore:
        spec = {"driver": "zarr", "fill_missing_data_reads": False}  # what is missing would be zeros
        options: dict[str, Any] = {"kvstore": database() + f"{path}/", "dtype": dtype}
        return _retry(item, lambda: ts.open(spec, open=True, read=True, shape=shape, **options).result())

    # The stack keeps the path of `database` valid, which is opened on first use.
    with contextlib.ExitStack() as stack:
        yield lambda *array: StoredArray(item, functools.partial(open_array, *array))


def index_files(item: Place, names: Iterable[str]) -> dict[str, bytes]:
    """Builds the merged OCDBT index over the per-process files `names`, and returns its files by name."""
    databases = _ocdbt_names(names)

    def make() -> dict[str, bytes]:
        _, files = _merge_databases(spec, databases)
        return {name.decode(): files.read(name).result().value for name in files.list().result()}

    with _kvstore_spec(item) as spec:
        return _retry(item, make)


def _ocdbt_names(names: Iterable[str]) -> list[str]:
    return sorted({name.partition("/")[0] for name in names if name.startswith(PART)})


def _merge_databases(spec: Mapping[str, Any], names: Iterable[str]) -> tuple[ts.KvStore, ts.KvStore]:
    """Merges the OCDBT databases in the subfolders `names` of the key-value store `spec`, without copying any
    array.

    Returns the merged database, and the in-memory store that holds its index files.
    """
    context, memory = ts.Context(), {"driver": "memory"}
    layers = [{"base": {**spec, "path": f"{spec['path']}{name}/"}, "prefix": f"{name}/"} for name in names]

    def database(path: str, **options: Any) -> ts.KvStore:
        """Opens the database at `path`, in a view in which all but the processes' folders are in memory."""
        base = {"driver": "kvstack", "layers": [{"base": memory}, *layers], "path": path}
        return ts.KvStore.open({"driver": "ocdbt", "base": base, **options}, context=context).result()

    merged, txn = database("", config=_CONFIG), ts.Transaction(atomic=True)
    for layer in layers:
        database(str(layer["prefix"])).experimental_copy_range_to(merged.with_transaction(txn)).result()
    txn.commit_sync()
    return merged, ts.KvStore.open(memory, context=context).result()


@contextlib.contextmanager
def _kvstore_spec(folder: Place) -> Iterator[dict[str, Any]]:
    if isinstance(folder, BucketPath):
        yield folder.spec()
        return
    with safe_path(folder) as name:
        yield {"driver": "file", "path": f"{name}/"}


@contextlib.contextmanager
def safe_path(folder: Path) -> Iterator[Path]:
    """Yields an alias of an existing folder that Orbax and TensorStore will not misinterpret."""
    folder = folder.resolve()
    if not _UNSUPPORTED_PATH.search(str(folder)) or not os.path.isdir("/proc/self/fd"):
        yield folder
        return
    # The name of an open descriptor has none of the troublesome characters.
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def _retry[T](item: Place, call: Callable[[], T]) -> T:
    """Calls `call`, retrying through outages if `item` is in a bucket."""
    return item.call_with_retries(call) if isinstance(item, BucketPath) else call()
