"""Broadcasts, gathers and compares small host values across processes, of which only rank 0 prints and writes files."""

import functools
import math
import socket
from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from numpy.typing import NDArray

from _scape_common.collectives import low_latency
from _scape_common.hosts.texts import of_all

_MIN_PIECE_BYTES, _PIECE_BYTES = 1 << 12, 1 << 22


def is_first() -> bool:
    """Returns whether this is rank 0, which prints and writes the run's files."""
    return jax.process_index() == 0


def from_first(make: Callable[[], str | None]) -> str:
    """Calls `make` on rank 0 and broadcasts the string that it returns. None counts as "".

    All processes raise a ValueError or OSError of `make`.
    """
    if jax.process_count() == 1:
        return make() or ""
    reply, problem = _try_call(make if is_first() else lambda: None)
    return _result_or_raise(of_all("first", reply)[0], problem)


def from_all(make: Callable[[], str | None]) -> list[str]:
    """All-gathers the results of `make`. All processes raise the first ValueError or OSError, which names its host."""
    reply, _ = _try_call(make, f"process {jax.process_index()} on {socket.gethostname()}: ")
    return [_result_or_raise(x) for x in of_all("results", reply)]


def _try_call(make: Callable[[], str | None], where: str = "") -> tuple[str, Exception | None]:
    """Returns a reply whose first character tells a result from the two kinds of error, and the error itself."""
    try:
        return f"+{make() or ''}", None
    except (ValueError, OSError) as error:
        return f"{'!' if isinstance(error, OSError) else '-'}{where}{error}", error


def _result_or_raise(reply: str, own_error: Exception | None = None) -> str:
    """Returns the result in a reply of `_try_call`, which begins with "+", or raises the error in it.

    That is `own_error` if the call has failed in this process. Otherwise it is OSError for "!", and ValueError for "-".
    """
    kind, text = reply[0], reply[1:]
    if kind == "+":
        return text
    if own_error is not None:  # It has the traceback and the exact type.
        raise own_error
    raise OSError(text) if kind == "!" else ValueError(text)


def permute_bytes(array: NDArray, size: int, pairs: tuple[tuple[int, int], ...]) -> NDArray:
    """Sends the first `size` bytes of each source's array to its target only, and returns the bytes received.

    All processes pass the same (source, target) pairs.
    """
    sharding, permute = _make_permute(pairs)
    devices = jax.local_device_count()
    # The bytes go in pieces that are spread over the local devices. A device's share of a piece is a power of two, so
    # that few programs are compiled, and is bounded, so that it takes little memory.
    bytes_per_device = 1 << ((size - 1) // devices).bit_length()
    shape = (1, devices, min(_PIECE_BYTES, max(_MIN_PIECE_BYTES, bytes_per_device)))
    data = array.ravel().view(np.uint8)[:size]
    padded_size = size + -size % math.prod(shape)
    data = np.pad(data, (0, padded_size - data.size))
    for piece in data.reshape(-1, *shape):
        received = permute(jax.make_array_from_process_local_data(sharding, piece))
        for shard in jax.block_until_ready(received).addressable_shards:
            piece[:, shard.index[1]] = shard.data  # `piece` is a view, so this fills `data`.
        all_gather(np.zeros(1, np.int32))  # A barrier: an idle rank would run ahead, and time out.
    return data[:size]


@functools.cache
def _make_permute(
    pairs: tuple[tuple[int, int], ...],
) -> tuple[NamedSharding, Callable[[jax.Array], jax.Array]]:
    mesh, spec = _make_all_gather()[0].mesh, PartitionSpec("process", "device")
    permute = functools.partial(jax.lax.ppermute, axis_name="process", perm=pairs)
    mapped = jax.shard_map(permute, mesh=mesh, in_specs=spec, out_specs=spec)
    return NamedSharding(mesh, spec), jax.jit(mapped)


class NotSame(ValueError):
    """The processes disagree, and all of them raise this."""


def require_same(what: str, text: str, advice: str = "Give all the same command.") -> None:
    """Raises ValueError in all processes unless all of them pass the same text."""
    texts = of_all("same", text)
    different = [rank for rank, other in enumerate(texts) if other != texts[0]]
    if different:
        raise NotSame(
            f"{what} must be the same in all processes, got others in process {', '.join(map(str, different))} than in "
            f"process 0. {advice}"
        )


def all_gather(mine: NDArray) -> NDArray:
    """All-gathers an array of 4-byte numbers along its first axis. Every process must call it."""
    if jax.process_count() == 1:
        return mine.copy()
    by_process, gather = _make_all_gather()
    assert isinstance(by_process.mesh, Mesh)
    with jax.set_mesh(by_process.mesh):  # in place of the caller's
        gathered = gather(jax.make_array_from_process_local_data(by_process, mine.view(np.int32)[None]))
    return np.asarray(gathered.addressable_data(0)).reshape(-1, *mine.shape[1:]).view(mine.dtype)


@functools.cache
def _make_all_gather() -> tuple[NamedSharding, Callable[[jax.Array], jax.Array]]:
    """Builds an all-gather over processes that takes one round trip. On CPUs, `process_allgather` takes one per rank."""
    devices = sorted(jax.devices(), key=lambda device: device.process_index)
    mesh = Mesh(np.array(devices).reshape(jax.process_count(), -1), ("process", "device"))
    gather = functools.partial(low_latency.all_gather, axis_name="process")
    rows, replicated = PartitionSpec("process"), PartitionSpec()
    mapped = jax.shard_map(gather, mesh=mesh, in_specs=rows, out_specs=replicated, check_vma=False)
    return NamedSharding(mesh, rows), jax.jit(mapped)
