"""What several processes agree on once they train together; `_join` starts them.

All processes run the same code and take part in every exchange, evaluation and checkpoint. Only the first one prints, makes
the run's folder and writes its files, and it tells the others what it found there.
"""

import functools
import hashlib
from collections.abc import Callable

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from numpy.typing import NDArray

from _scape_common.collectives import low_latency

_MESSAGE_BYTES = 4096  # of a first message; a longer text follows in a second one


def is_first() -> bool:
    """Whether this process prints and writes."""
    return jax.process_index() == 0


def from_first(make: Callable[[], str]) -> str:
    """Returns in all processes the text that `make` returns in the first one, which alone calls it.

    All processes raise a ValueError or OSError of `make`. Communicates 4096 bytes, or the length of a longer text.
    """
    text, problem = "", None
    if is_first():
        try:
            text = make()
        except (ValueError, OSError) as error:
            problem = error
    if jax.process_count() == 1:
        if problem is not None:
            raise problem
        return text
    kind = "+" if problem is None else "!" if isinstance(problem, OSError) else "-"
    data = f"{kind}{text if problem is None else problem}".encode()
    first = _broadcast(len(data).to_bytes(4, "little") + data, _MESSAGE_BYTES)
    size = int.from_bytes(first[:4], "little")
    rest = size - (_MESSAGE_BYTES - 4)
    received = first[4:] + (_broadcast(data[-rest:], rest) if rest > 0 else b"")
    answer = received[:size].decode()
    if answer[0] != "+":
        raise problem or (OSError if answer[0] == "!" else ValueError)(answer[1:])
    return answer[1:]


def _broadcast(data: bytes, size: int) -> bytes:
    """The first `size` bytes of process 0's data, padded with zeros."""
    message = np.zeros(size, np.uint8)
    own = data[:size] if is_first() else b""
    message[: len(own)] = np.frombuffer(own, np.uint8)
    return np.asarray(multihost_utils.broadcast_one_to_all(message), np.uint8).tobytes()


def require_same(what: str, text: str) -> None:
    """Raises ValueError in all processes unless all of them pass the same text. Communicates 8 bytes a process."""
    digest = np.frombuffer(hashlib.sha256(text.encode()).digest()[:8], np.int32)
    digests = gathered(digest[None])
    different = np.flatnonzero((digests != digests[0]).any(axis=1)).tolist()
    if different:
        raise ValueError(
            f"{what} must be the same in all processes, got others in process {', '.join(map(str, different))} than in "
            "process 0. Give all the same command."
        )


def gathered(mine: NDArray) -> NDArray:
    """The arrays of all processes, joined along the first axis. Takes 4-byte numbers; every process must call it."""
    if jax.process_count() == 1:
        return mine.copy()
    by_process, gather = _gather()
    assert isinstance(by_process.mesh, Mesh)
    with jax.set_mesh(by_process.mesh):  # in place of the caller's
        found = gather(jax.make_array_from_process_local_data(by_process, mine.view(np.int32)[None]))
    return np.asarray(found.addressable_data(0)).reshape(-1, *mine.shape[1:]).view(mine.dtype)


@functools.cache
def _gather() -> tuple[NamedSharding, Callable[[jax.Array], jax.Array]]:
    """For a row of each process. On CPUs JAX's `process_allgather` waits a round trip for each process, and this for one."""
    devices = sorted(jax.devices(), key=lambda device: device.process_index)
    mesh = Mesh(np.array(devices).reshape(jax.process_count(), -1), ("process", "device"))
    gather = functools.partial(low_latency.all_gather, axis_name="process")
    rows, whole = PartitionSpec("process"), PartitionSpec()
    mapped = jax.shard_map(gather, mesh=mesh, in_specs=rows, out_specs=whole, check_vma=False)
    return NamedSharding(mesh, rows), jax.jit(mapped)
