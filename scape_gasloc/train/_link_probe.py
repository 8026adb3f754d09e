"""Measures the link between a run's processes, by timing the collectives of its exchange at a few message sizes."""

import dataclasses
import statistics
import time
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from scape_gasloc import models
from scape_gasloc.distributed._host_collectives import all_gather
from scape_gasloc.train._setup import Setup
from scape_jax._core import collectives

_FIRST_BYTES, _MIN_BYTES, _MAX_BYTES = 1 << 17, 1 << 20, 1 << 28  # that a worker sends in one exchange
_TARGET_SECS = 0.4  # of the largest exchange, beyond the latency
_MAX_GROWTH = 32  # from one size to the next, since a burst makes a link look faster than it is
_REPEATS = 3


@dataclasses.dataclass(frozen=True)
class Link:
    """Holds the seconds of exchanges in which each worker sent these bytes. The first exchange is empty."""

    sent_bytes: tuple[float, ...]
    secs: tuple[float, ...]

    @property
    def bytes_per_sec(self) -> float:
        # On a fast link, noise can make the largest exchange seem as short as the empty one.
        return self.sent_bytes[-1] / max(self.secs[-1] - self.secs[0], self.secs[-1] / 100)

    def __str__(self) -> str:
        return f"{8 * self.bytes_per_sec / 1e6:,.1f} Mbit/s per worker, {1e3 * self.secs[0]:,.1f} ms for an empty exchange"

    def exchange_secs(self, sent_bytes: float) -> float:
        """Interpolates the time of an exchange, or extrapolates it at the link's bandwidth."""
        beyond = max(0.0, sent_bytes - self.sent_bytes[-1])
        return float(np.interp(sent_bytes, self.sent_bytes, self.secs)) + beyond / self.bytes_per_sec


def measure_link(setup: Setup) -> Link | None:
    """Measures the link in a few seconds, or returns None if no exchange between workers crosses processes.

    All processes call it, and get the same result.
    """
    config, params = setup.config, models.abstract_params(setup.model)
    workers = config.linked_workers
    if jax.process_count() == 1 or workers == 1:
        return None
    # `scatters` says that the run's exchange is a reduce-scatter and an all-gather, rather than one all-reduce.
    if setup.in_rounds:
        message_bytes, scatters = setup.step.wire_bytes(params), False
    else:
        wire = setup.tx.wire(params, num_workers=workers)
        message_bytes, scatters = wire.total_bytes, wire.reduce_scatter_operand > 0
    largest_bytes = min(max(message_bytes, _MIN_BYTES), _MAX_BYTES)
    size = float(_FIRST_BYTES)
    # An empty exchange measures the latency. Then sizes grow, up to the run's message or until one takes long enough.
    link = Link(sent_bytes=(0.0,), secs=(_time_exchange(setup, 0, scatters),))
    while link.sent_bytes[-1] < largest_bytes and link.secs[-1] - link.secs[0] < _TARGET_SECS / 2:
        link = Link((*link.sent_bytes, size), (*link.secs, _time_exchange(setup, size, scatters)))
        # The next size should take `_TARGET_SECS`.
        # Powers of two let later starts find these programs in the compilation cache.
        wanted = 2 ** round(np.log2(_TARGET_SECS * link.bytes_per_sec))
        size = min(max(wanted, 2 * size), _MAX_GROWTH * size, largest_bytes)
    return link


def _time_exchange(setup: Setup, sent_bytes: float, scatters: bool) -> float:
    """Returns the median seconds of an exchange in which all devices of a worker together send `sent_bytes`."""
    program, secs = _compile_exchange(setup, sent_bytes, scatters), []
    for _ in range(1 + _REPEATS):  # the first one opens the connections, and waits for late processes
        began = time.perf_counter()
        jax.block_until_ready(program())
        secs.append(time.perf_counter() - began)
    return float(all_gather(np.array([statistics.median(secs[1:])], np.float32)).mean())


def _compile_exchange(setup: Setup, sent_bytes: float, scatters: bool) -> Callable[[], jax.Array]:
    """Returns a function that runs an exchange in which each worker sends about `sent_bytes`.

    It is an all-reduce, or with `scatters` an all-to-all and an all-gather, which load a link differently.
    """
    mesh, workers = setup.mesh, setup.config.linked_workers
    axis = mesh.axis_names[0]  # the one whose links are slow
    is_narrow = setup.config.optimizer.payload_dtype == "bfloat16" and not setup.in_rounds
    dtype = jnp.dtype("bfloat16" if is_narrow else "float32")
    # An all-reduce sends 2 (W - 1) rows of `entries` numbers from each of a worker's devices.
    entries = max(1, round(sent_bytes * workers / (mesh.size * 2 * (workers - 1) * dtype.itemsize)))

    def exchange(seed: jax.Array) -> jax.Array:
        # XLA would send only the scalar of a plain broadcast.
        x = (seed + jnp.arange(workers * entries)).astype(dtype).reshape(workers, entries)
        if scatters:
            shard = collectives.all_to_all(x, axis).max(0)  # Any reduction will do.
            return collectives.all_gather(shard, axis)
        return collectives.all_reduce_sum(x, axis)

    spec = PartitionSpec(mesh.axis_names)
    seeds = jax.make_array_from_callback(
        (mesh.size,), NamedSharding(mesh, spec), lambda _: np.ones(1, np.int32)
    )
    program = jax.jit(jax.shard_map(exchange, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False))
    return lambda: program(seeds)
