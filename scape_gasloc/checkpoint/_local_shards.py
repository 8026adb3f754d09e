"""Writes this process's shards of a checkpoint to a separate folder, using Orbax in single-process mode.

Rank 0 writes every file except the array index (`_arrays`) and the other ranks' databases. No process reads another's
output, so the folders need not share a disk.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import orbax.checkpoint as ocp

from scape_gasloc.checkpoint._arrays import safe_path
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.checkpoint._scattered import SHARDS, blocks_of

_FILE_BYTES = 1 << 27  # roughly; a file goes to a bucket from memory, and in one request


def write(
    folder: Path, arrays: Mapping[str, Mapping[str, jax.Array]], meta: Mapping[str, Any], disks: Disks
) -> None:
    """Writes the local shards to a new folder. Each shard is written by the first process on each disk that holds it."""
    index = jax.process_index()
    leaves = [x for item in arrays.values() for x in item.values()]
    if disks.are_separate:
        # The metadata lists the shards on this disk. Arrays that a lower rank on it has already are left to that rank.
        ranks = disks.ranks_with(index)
        shards = {
            name: {p: sorted(blocks_of(x, ranks)) for p, x in xs.items()} for name, xs in arrays.items()
        }
        meta = {**meta, SHARDS: shards}
        arrays = _not_written_by(ranks[: ranks.index(index)], arrays)
    single_process = ocp.options.MultiprocessingOptions(primary_host=index, active_processes={index})
    handlers = ocp.handlers.DefaultCheckpointHandlerRegistry()
    replica = None if disks.are_separate else 0  # with None, Orbax writes whichever replica is here
    handlers.add(None, ocp.args.PyTreeSave, _array_handler(leaves, single_process, replica))
    handlers.add(None, ocp.args.JsonSave, ocp.JsonCheckpointHandler(multiprocessing_options=single_process))
    # In the background it would signal to all processes that the folders are made, under one key for all.
    synchronous = ocp.AsyncOptions(create_directories_asynchronously=False)
    options = ocp.CompositeOptions(multiprocessing_options=single_process, async_options=synchronous)
    handler = ocp.CompositeCheckpointHandler(handler_registry=handlers, composite_options=options)
    chunks = {}
    if meta["config"]["outer.name"] != "none":
        # Workers that share a device are stored apart, since a reader must decompress whole chunks.
        params = arrays.get("params", {})
        chunks["params"] = {p: ocp.SaveArgs(shard_axes=(0,) if x.ndim else ()) for p, x in params.items()}
    items = {
        name: ocp.args.PyTreeSave(
            dict(item), save_args=chunks.get(name), ocdbt_target_data_file_size=_FILE_BYTES
        )
        for name, item in arrays.items()
    }
    # Orbax 1.0 replaces this interface; constraints.txt holds a version that has it.
    with (
        safe_path(folder.parent) as parent,
        ocp.Checkpointer(handler, multiprocessing_options=single_process) as checkpointer,
    ):
        everything = ocp.args.Composite(**items, meta=ocp.args.JsonSave(dict(meta)))
        checkpointer.save(parent / folder.name, everything)


def _not_written_by(
    others: Sequence[int], arrays: Mapping[str, Mapping[str, jax.Array]]
) -> dict[str, dict[str, jax.Array]]:
    """Returns the arrays of which this process has a shard that the `others` lack, without items that are left empty."""
    own = [jax.process_index()]
    items = {
        name: {path: x for path, x in item.items() if blocks_of(x, own) - blocks_of(x, others)}
        for name, item in arrays.items()
    }
    return {name: item for name, item in items.items() if item}


def _array_handler(
    arrays: Sequence[jax.Array], single_process: ocp.options.MultiprocessingOptions, replica: int | None
) -> ocp.PyTreeCheckpointHandler:
    """Returns an Orbax handler that writes one replica of each shard.

    Orbax would let each replica write a share of it, and cut that out on the device, which takes longer than the rest of a
    save. Its global registry stays as it is: with this handler there, a user's own checkpoints would lose the type of keys.
    """
    # Compression takes memory in addition to the copy: allow a thirty-second of its size, or what the largest shard needs.
    largest = max(math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize for x in arrays)
    max_bytes = max(largest + 1, sum(x.nbytes for x in arrays) // 32)
    types = ocp.type_handlers
    handlers = {kind: types.get_type_handler(kind) for kind in types.supported_types()}
    handlers[jax.Array] = types.ArrayHandler(
        primary_host=single_process.primary_host, replica_id=replica, use_replica_parallel=False
    )
    registry = types.create_type_handler_registry(*handlers.items())
    options: dict[str, Any] = {"multiprocessing_options": single_process, "type_handler_registry": registry}
    # The outer handler takes whole gigabytes only.
    writer = ocp.BasePyTreeCheckpointHandler(
        **options, save_concurrent_bytes=max_bytes, use_ocdbt=True, use_zarr3=False
    )
    return _WithoutIndex(**options, handler_impl=writer)


class _WithoutIndex(ocp.PyTreeCheckpointHandler):
    @classmethod
    def typestr(cls) -> str:
        """Names the standard handler as the reader. It uses the same files, but accepts no registry."""
        return ocp.StandardCheckpointHandler.typestr()

    def finalize(self, directory: Any) -> None:
        """Skips building the index, which would cover only this process's shards."""
