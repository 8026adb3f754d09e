"""Reads a checkpoint's arrays, and builds the index that merges the per-process databases.

Orbax writes an item as Zarr arrays in TensorStore's OCDBT format: a database for each process, ITEM/ocdbt.process_N, and an
index over all of them, ITEM/manifest.ocdbt. TensorStore is called directly here, since Orbax finds these files by patterns
and listings, which fail for a path with brackets, on a file system that shows a file late, and in S3.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

import jax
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

T = TypeVar("T")
Block = tuple[tuple[int, int], ...]  # start and stop along each axis
ReadBlock = Callable[
    [str, Any, Block], np.ndarray
]  # from an array's path, its abstract leaf and a block of it


def read(item: Place, wanted: Mapping[str, Any]) -> dict[str, jax.Array]:
    """Reads arrays by path, with the shardings of the `wanted` leaves. Each process reads only its local shards."""
    with block_reader(item) as read_block:
        return {path: _read_array(read_block, path, leaf) for path, leaf in wanted.items()}


def block_of(index: Any, shape: tuple[int, ...]) -> Block:
    """Returns the bounds of a shard, given its slices."""
    return tuple(part.indices(size)[:2] for part, size in zip(index, shape, strict=True))


@contextlib.contextmanager
def block_reader(item: Place) -> Iterator[ReadBlock]:
    """Yields a function that reads blocks of an item's arrays. Nothing is opened before its first call."""

    @functools.cache
    def database() -> ts.KvStore:
        spec = stack.enter_context(_kvstore_spec(item))
        if (item / INDEX).is_file():
            return _retry(item, lambda: ts.KvStore.open({"driver": "ocdbt", "base": spec}).result())
        # Earlier versions wrote no index below a folder with brackets in its name.
        return _retry(item, lambda: _merge_databases(spec, _ocdbt_names(names_below(item))))[0]

    @functools.cache
    def open_array(path: str, shape: tuple[int, ...], dtype: np.dtype) -> ts.TensorStore:
        spec = {"driver": "zarr", "fill_missing_data_reads": False}  # what is missing would be zeros
        options: dict[str, Any] = {"kvstore": database() + f"{path}/", "dtype": dtype}
        return _retry(item, lambda: ts.open(spec, open=True, read=True, shape=shape, **options).result())

    def read_block(path: str, leaf: Any, block: Block) -> np.ndarray:
        stored = open_array(path, leaf.shape, np.dtype(leaf.dtype))
        return _retry(item, lambda: stored[tuple(slice(*pair) for pair in block)].read().result())

    with contextlib.ExitStack() as stack:
        yield read_block


def _read_array(read_block: ReadBlock, path: str, leaf: Any) -> jax.Array:
    if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):  # stored as raw key data
        data = jax.eval_shape(jax.random.key_data, leaf)
        like = jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=leaf.sharding)
        key_data = _read_array(read_block, path, like)
        return jax.random.wrap_key_data(key_data, dtype=leaf.dtype)
    read_once = functools.cache(functools.partial(read_block, path, leaf))  # for replicas on several devices

    def read_shard(index: Any) -> np.ndarray:
        return read_once(block_of(index, leaf.shape))

    sharding = leaf.sharding or jax.sharding.SingleDeviceSharding(jax.local_devices()[0])
    return jax.make_array_from_callback(leaf.shape, sharding, read_shard, dtype=leaf.dtype)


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
    """Returns the union of the per-process databases and its in-memory index files. No array is read or copied."""
    context, memory = ts.Context(), {"driver": "memory"}
    layers = [{"base": {**spec, "path": f"{spec['path']}{name}/"}, "prefix": f"{name}/"} for name in names]

    def database(path: str, **options: Any) -> ts.KvStore:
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
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def _retry(item: Place, call: Callable[[], T]) -> T:
    """Calls `call`, retrying through outages if `item` is in a bucket."""
    return item.tried(call) if isinstance(item, BucketPath) else call()
