"""Computes the validation loss. Parameters are replicated, batches sharded over the workers, and padding has weight 0."""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec
from numpy.typing import NDArray

from _scape_common.adapters.initial_params import place_host_array
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.mesh.shared_mesh import SharedMesh, Workers, device_mesh
from _scape_common.typing import Params
from scape_gasloc import models


@dataclasses.dataclass(frozen=True)
class Evaluation:
    """Holds the mean loss in nats over `tokens` tokens, and metrics of how much the workers differ."""

    loss: float
    tokens: int
    disagreement: dict[str, float] = dataclasses.field(default_factory=dict)
    text_bytes: float = 0.0
    """The bytes of the text in UTF-8, if they are known."""

    @property
    def perplexity(self) -> float:
        return math.exp(self.loss) if self.loss < 700 else math.inf

    @property
    def bits_per_token(self) -> float:
        """Returns the loss in bits."""
        return self.loss / math.log(2)

    @property
    def bits_per_byte(self) -> float | None:
        """Returns the loss in bits per byte of text, which is comparable across tokenizers."""
        return self.bits_per_token * self.tokens / self.text_bytes if self.text_bytes else None


def place(
    batch: dict[str, np.ndarray], mesh: Workers, axis_name: str | tuple[str, ...]
) -> dict[str, jax.Array]:
    """Makes a global batch, sharded over the workers, from the rows that each process passes."""
    sharding = NamedSharding(device_mesh(mesh), PartitionSpec(axis_name))
    return {name: jax.make_array_from_process_local_data(sharding, rows) for name, rows in batch.items()}


@functools.lru_cache(maxsize=16)
def _jit_loss_sums(
    config: models.Config, mesh: Workers, division: models.Partitioning | None
) -> Callable[[Any, Any], Any]:
    """Returns a jitted function from (params, batch) to the batch's summed loss and summed token weights.

    `division` says how the model is sharded over the devices of a worker, and is None if a worker has one device.
    """
    sums = models.loss_sums_fn(config, division)
    if division is None and not isinstance(mesh, SharedMesh):  # With a device for each worker, jit is enough.
        return jax.jit(sums)
    # As in a training step, each worker has its local rows, and XLA shards the model over the devices of a worker.
    model_axes = {name for name, _ in division.sizes} if division else set()
    worker_axes = tuple(name for name in mesh.axis_names if name not in model_axes)
    per_worker = shard_map_any_mesh(
        lambda params, batch: jnp.stack(sums(params, batch))[None],
        mesh,
        in_specs=(PartitionSpec(), PartitionSpec(worker_axes)),
        out_specs=PartitionSpec(worker_axes),
        apart=worker_axes,
        axis_names=set(worker_axes),
        check_vma=False,
    )
    replicated = _replicated_sharding(mesh)
    return jax.jit(lambda *args: tuple(per_worker(*args).sum(axis=0)), out_shardings=replicated)


def _replicated_sharding(mesh: Workers) -> NamedSharding:
    """Returns the sharding that replicates an array over the mesh."""
    return NamedSharding(device_mesh(mesh), PartitionSpec())


def evaluate(
    config: models.Config,
    params: Params,
    batches: Iterable[dict[str, np.ndarray]],
    mesh: Workers,
    axis_name: str | tuple[str, ...],
    *,
    division: models.Partitioning | None = None,
    should_stop: Callable[[], bool] = lambda: False,
) -> Evaluation | None:
    """Returns the mean loss over all batches, in which each token has its weight, or None if `should_stop` stopped it.

    `division` says how the parameters are sharded over the devices of a worker, if it has several.
    """
    sums = _jit_loss_sums(config, mesh, division)
    totals = []
    for batch in batches:
        if should_stop():
            return None
        totals.append(sums(params, place(batch, mesh, axis_name)))
        # Several programs at once would compete for memory, and on virtual devices for cores.
        jax.block_until_ready(totals[-1])
    loss = math.fsum(float(batch_loss) for batch_loss, _ in totals)
    weight = math.fsum(float(batch_weight) for _, batch_weight in totals)
    return Evaluation(loss / weight if weight else math.nan, round(weight))


def evaluate_each(
    config: models.Config,
    params: Params,
    batches: Iterable[dict[str, np.ndarray]],
    mesh: Workers,
    worker_axis: str,
    axis_name: str,
    *,
    division: models.Partitioning | None = None,
    should_stop: Callable[[], bool] = lambda: False,
) -> NDArray[np.float64] | None:
    """Returns the loss of each worker over all batches: (W,), or None if `should_stop` stopped it.

    `params` are (W, *shape), sharded over `worker_axis`. Every process passes complete batches, whose rows are spread over
    the devices of an island. Only a few numbers are communicated.
    """
    sums = _jit_worker_loss_sums(config, mesh, worker_axis, axis_name, division)
    replicated = _replicated_sharding(mesh)
    total = np.zeros((2, mesh.shape[worker_axis]))
    for batch in batches:
        if should_stop():
            return None
        placed = {name: place_host_array(rows, replicated) for name, rows in batch.items()}
        total += np.asarray(sums(params, placed), np.float64)
    losses, weights = total
    return losses / weights


@functools.lru_cache(maxsize=16)
def _jit_worker_loss_sums(
    config: models.Config,
    mesh: Workers,
    worker_axis: str,
    axis_name: str,
    division: models.Partitioning | None,
) -> Callable[[Any, Any], jax.Array]:
    """Returns a jitted function from (params (W, ...), batch) to each worker's summed loss and summed weights, as (2, W).

    Every worker evaluates the whole batch, whose rows are sharded over its devices along `axis_name`.
    """
    sums = models.loss_sums_fn(config, division)

    def worker_sums(params, batch):
        own_params = jax.tree.map(lambda x: x[0], params)  # without the axis of workers, of size 1 here
        return lax.psum(jnp.stack(sums(own_params, batch)), axis_name)[:, None]

    per_worker = shard_map_any_mesh(
        worker_sums,
        mesh,
        in_specs=(PartitionSpec(worker_axis), PartitionSpec(axis_name)),
        out_specs=PartitionSpec(None, worker_axis),
        apart=(worker_axis,),
        axis_names={worker_axis, axis_name},  # XLA shards the model over the other axes.
        check_vma=False,
    )
    return jax.jit(per_worker, out_shardings=_replicated_sharding(mesh))
