"""Computes in closed form how many bytes a worker sends in a step.

Ring algorithms: an all-reduce of n bytes sends 2 (W-1)/W n bytes per worker, an all-gather of n bytes per worker (W-1) n.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from _scape_common.typing import Params

CONTROL_BYTES = 8  # in each all-reduce: the non-finite flag and the loss, float32
# Methods that clip local gradients also send the squared norm and the clip factor.
LOCAL_NORM_BYTES = 8


@dataclasses.dataclass(frozen=True)
class WireBytes:
    """Holds the bytes of one step. The `*_operand` fields are a worker's inputs, and the others what it sends.

    Attributes:
      all_reduce_operand: bytes a worker puts into the all-reduce.
      all_gather_operand: bytes a worker puts into the all-gather.
      values_bytes: sent for the kept entries (with positions, for top-k).
      mask_bytes: sent for the masks.
      dense_bytes: sent for the dense leaves and the two control scalars.
      dense_total_bytes: what a float32 ring all-reduce of all parameters would send.
      density: fraction of all parameters whose values are exchanged.
      reduce_scatter_operand: bytes a worker puts into the reduce-scatter or an all-to-all.
    """

    all_reduce_operand: int
    all_gather_operand: int
    values_bytes: int
    mask_bytes: int
    dense_bytes: int
    dense_total_bytes: int
    density: float
    reduce_scatter_operand: int = 0

    @property
    def total_bytes(self) -> int:
        return self.values_bytes + self.mask_bytes + self.dense_bytes

    @property
    def ratio(self) -> float:
        """Returns the compression ratio over a dense float32 all-reduce, which is infinite if nothing is sent."""
        return self.dense_total_bytes / self.total_bytes if self.total_bytes else float("inf")


def ring_all_reduce_bytes(operand_bytes: int, num_workers: int) -> int:
    return round(2 * (num_workers - 1) * operand_bytes / num_workers)


def ring_all_gather_bytes(operand_bytes: int, num_workers: int) -> int:
    return (num_workers - 1) * operand_bytes


def ring_reduce_scatter_bytes(operand_bytes: int, num_workers: int) -> int:
    return round((num_workers - 1) * operand_bytes / num_workers)


def dense_bytes(
    params: Params,
    num_workers: int,
    step: int | None = None,
    payload_dtype: DTypeLike | None = "float32",
    **_: Any,
) -> WireBytes:
    """Returns the bytes of an all-reduce of all entries."""
    total = num_entries(params)
    return all_gather_method_bytes(
        params, num_workers, total, total * jnp.dtype(payload_dtype).itemsize, gathered=0
    )


def float32_all_reduce_bytes(params: Params, num_workers: int) -> int:
    """Returns the bytes that a worker sends in dense float32 training, the baseline of every ratio."""
    return ring_all_reduce_bytes(4 * num_entries(params), num_workers)


def num_entries(params: Params) -> int:
    return sum(int(np.prod(jnp.shape(p), dtype=np.int64)) for p in jax.tree.leaves(params))


def step_bytes(params: Params, num_workers: int, exchanged: float, **sent: int) -> WireBytes:
    """Builds a step's `WireBytes` from the bytes `sent` and the number of `exchanged` entries."""
    names = ("all_reduce_operand", "all_gather_operand", "values_bytes", "mask_bytes", "dense_bytes")
    return WireBytes(
        **dict.fromkeys(names, 0) | (sent if num_workers > 1 else {}),
        dense_total_bytes=float32_all_reduce_bytes(params, num_workers),
        density=exchanged / max(num_entries(params), 1),
    )


def all_gather_method_bytes(
    params: Params, num_workers: int, exchanged: int, reduced: int, gathered: int
) -> WireBytes:
    """Returns the bytes of a method that all-reduces dense leaves, and all-gathers sparse values with their indices.

    `exchanged` counts entries. `reduced` and `gathered` are the bytes that a worker puts into the two collectives.
    """
    return step_bytes(
        params,
        num_workers,
        exchanged,
        all_reduce_operand=reduced + CONTROL_BYTES,
        all_gather_operand=gathered,
        values_bytes=ring_all_gather_bytes(gathered, num_workers),
        dense_bytes=ring_all_reduce_bytes(reduced + CONTROL_BYTES, num_workers),
    )


def scale_to_worker(wire: WireBytes, devices: int, params: Params, num_workers: int) -> WireBytes:
    """Scales one device's bytes to all devices of a worker, given the unsharded `params`."""
    names = [field.name for field in dataclasses.fields(wire)]
    summed = {name: getattr(wire, name) * devices for name in names if name.endswith(("_bytes", "_operand"))}
    dense = float32_all_reduce_bytes(params, num_workers)
    return dataclasses.replace(wire, **summed | {"dense_total_bytes": dense})


def scatter_gather_method_bytes(
    params: Params, num_workers: int, exchanged: float, to_owner: int, from_owner: int, num_dense: int
) -> WireBytes:
    """Returns the bytes of a method that scatters to owners and gathers from them, and all-reduces dense entries.

    `exchanged` and `num_dense` count entries. `to_owner` and `from_owner` are the bytes of one message each way.
    """
    reduced = 4 * num_dense + LOCAL_NORM_BYTES + CONTROL_BYTES
    return step_bytes(
        params,
        num_workers,
        exchanged,
        all_reduce_operand=reduced,
        all_gather_operand=from_owner,
        values_bytes=ring_all_gather_bytes(from_owner + to_owner, num_workers),
        dense_bytes=ring_all_reduce_bytes(reduced, num_workers),
        reduce_scatter_operand=num_workers * to_owner,
    )
