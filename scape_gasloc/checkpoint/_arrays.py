"""Reads the arrays of a checkpoint's item (params or opt_state), and makes the index that joins the processes' parts.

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
# Orbax takes the first for buckets. TensorStore refuses backslashes, and bytes that are no UTF-8.
_AWKWARD = re.compile(r"^/(gs|s3|az|hf)/|[\\\udc80-\udcff]|\.__lock")

T = TypeVar("T")


def read(item: Place, wanted: Mapping[str, Any]) -> dict[str, jax.Array]:
    """The arrays of these paths, in the shardings of the given leaves. A process reads only what its devices hold."""
    with _spec(item) as spec:
        if (item / INDEX).is_file():
            database = _tried(item, lambda: ts.KvStore.open({"driver": "ocdbt", "base": spec}).result())
        else:  # earlier versions wrote none below a folder with brackets in its name
            database, _ = _tried(item, lambda: _joined(spec, _parts(names_below(item))))
        return {path: _array(item, database, path, leaf) for path, leaf in wanted.items()}


def _array(item: Place, database: ts.KvStore, path: str, leaf: Any) -> jax.Array:
    if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):  # stored as its numbers
        data = jax.eval_shape(jax.random.key_data, leaf)
        like = jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=leaf.sharding)
        numbers = _array(item, database, path, like)
        return jax.random.wrap_key_data(numbers, dtype=leaf.dtype)
    spec = {"driver": "zarr", "fill_missing_data_reads": False}  # what is missing would be zeros
    options: dict[str, Any] = {
        "kvstore": database + f"{path}/",
        "shape": leaf.shape,
        "dtype": np.dtype(leaf.dtype),
    }
    stored = _tried(item, lambda: ts.open(spec, open=True, read=True, **options).result())

    @functools.cache  # replicas on several devices are read once
    def block(bounds: tuple[tuple[int, int], ...]) -> np.ndarray:
        return _tried(item, lambda: stored[tuple(slice(*pair) for pair in bounds)].read().result())

    def shard(index: Any) -> np.ndarray:
        return block(tuple(part.indices(size)[:2] for part, size in zip(index, leaf.shape, strict=True)))

    sharding = leaf.sharding or jax.sharding.SingleDeviceSharding(jax.local_devices()[0])
    return jax.make_array_from_callback(leaf.shape, sharding, shard, dtype=leaf.dtype)


def index_files(item: Place, names: Iterable[str]) -> dict[str, bytes]:
    """The files of the index, by their names in the item. `names` are those of the files that the processes wrote."""
    parts = _parts(names)

    def make() -> dict[str, bytes]:
        _, files = _joined(spec, parts)
        return {name.decode(): files.read(name).result().value for name in files.list().result()}

    with _spec(item) as spec:
        return _tried(item, make)


def _parts(names: Iterable[str]) -> list[str]:
    return sorted({name.partition("/")[0] for name in names if name.startswith(PART)})


def _joined(spec: Mapping[str, Any], parts: Iterable[str]) -> tuple[ts.KvStore, ts.KvStore]:
    """The database of all parts, and the files of its index, which are in memory. No array is read or copied."""
    context, memory = ts.Context(), {"driver": "memory"}
    layers = [{"base": {**spec, "path": f"{spec['path']}{part}/"}, "prefix": f"{part}/"} for part in parts]

    def database(path: str, **options: Any) -> ts.KvStore:
        base = {"driver": "kvstack", "layers": [{"base": memory}, *layers], "path": path}
        return ts.KvStore.open({"driver": "ocdbt", "base": base, **options}, context=context).result()

    whole, together = database("", config=_CONFIG), ts.Transaction(atomic=True)
    for layer in layers:
        database(str(layer["prefix"])).experimental_copy_range_to(whole.with_transaction(together)).result()
    together.commit_sync()
    return whole, ts.KvStore.open(memory, context=context).result()


@contextlib.contextmanager
def _spec(folder: Place) -> Iterator[dict[str, Any]]:
    if isinstance(folder, BucketPath):
        yield folder.spec()
        return
    with usable_name(folder) as name:
        yield {"driver": "file", "path": f"{name}/"}


@contextlib.contextmanager
def usable_name(folder: Path) -> Iterator[Path]:
    """A name of an existing folder that Orbax and TensorStore take as it is meant."""
    folder = folder.resolve()
    if not _AWKWARD.search(str(folder)) or not os.path.isdir("/proc/self/fd"):
        yield folder
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def _tried(item: Place, call: Callable[[], T]) -> T:
    return item.tried(call) if isinstance(item, BucketPath) else call()
