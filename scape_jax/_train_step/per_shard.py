"""Runs an optimizer on each device's parameter shard, for local steps whose model is sharded inside a worker."""

from collections.abc import Callable
from typing import Any

from jax.sharding import PartitionSpec

from _scape_common.mesh import replica as devices
from _scape_common.typing import Grads, OptState, Params
from scape_jax._core.chain import Optimizer
from scape_jax._core.wire import scale_to_worker


def on_parts(tx: Optimizer, replica: devices.Replica) -> Optimizer:
    """Wraps `tx` to run on each device's shard, for the inner steps of `gasloc_jax.make_round(..., replica=...)`.

    Each device sends what `tx` does for its shard, plus 8 bytes inside its worker. `make_train_step` needs no such wrapper.

    Args:
      tx: one of scape_jax's optimizers, not wrapped by optax.
      replica: how the parameters are sharded over the devices of a worker.

    Example:
      >>> import jax, jax.numpy as jnp, scape_jax
      >>> from jax.sharding import PartitionSpec
      >>> mesh = jax.make_mesh((1, 1), ("worker", "fsdp"))
      >>> params = {"w": jnp.ones((4, 4))}
      >>> replica = scape_jax.make_replica(params, PartitionSpec("fsdp"), mesh, ("worker",))
      >>> tx = scape_jax.on_parts(scape_jax.adams(1e-3), replica)
    """

    def map_over_shards(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(grads: Grads, state: OptState, params: Params, **extra: Any) -> Any:
            specs = replica.specs
            state_specs = devices.state_specs(state, (), (None,), replica)
            on_each = replica.on_parts(
                lambda grads, state, params, extra: method(
                    grads, state, params, parts=replica.parts, **extra
                ),
                (specs, state_specs, specs, PartitionSpec()),
                (specs, state_specs),
            )
            return on_each(grads, state, params, extra)

        return call

    def wire(params: Params, *, num_workers: int, step: int | None = None) -> Any:
        assert tx.wire
        per_device = tx.wire(replica.part(params), num_workers=num_workers, step=step)
        return scale_to_worker(per_device, devices.count_messages(replica), params, num_workers)

    optimizer = Optimizer(tx.init, map_over_shards(tx.update))
    return optimizer.with_fields(apply=tx.apply and map_over_shards(tx.apply), wire=wire)
