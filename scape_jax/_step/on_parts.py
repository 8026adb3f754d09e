"""Optimizers for local steps whose model XLA divides over the devices of a worker: they run on each device's part."""

from collections.abc import Callable
from typing import Any

from jax.sharding import PartitionSpec

from pallas_kernels.workers._mesh import replica as devices
from scape_jax._core.chain import Optimizer
from scape_jax._core.wire import of_all_devices


def on_parts(tx: Optimizer, replica: devices.Replica) -> Optimizer:
    """`tx` for the inner steps of `gasloc_jax.make_round(..., replica=...)`; `make_train_step` does this by itself.

    Each device communicates what `tx` does for its part, and 8 bytes with the other devices of its worker.

    Args:
      tx: one of scape_jax's optimizers, not wrapped by optax.
      replica: how the parameters lie on the devices of a worker.

    Example:
      >>> import jax, jax.numpy as jnp, scape_jax
      >>> from jax.sharding import PartitionSpec
      >>> mesh = jax.make_mesh((1, 1), ("worker", "fsdp"))
      >>> params = {"w": jnp.ones((4, 4))}
      >>> replica = scape_jax.make_replica(params, PartitionSpec("fsdp"), mesh, ("worker",))
      >>> tx = scape_jax.on_parts(scape_jax.adams(1e-3), replica)
    """

    def mapped(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(grads: Any, state: Any, params: Any, **extra: Any) -> Any:
            specs = replica.specs
            laid_out = devices.state_specs(state, (), (None,), replica)
            on_each = replica.on_parts(
                lambda grads, state, params, extra: method(
                    grads, state, params, parts=replica.parts, **extra
                ),
                (specs, laid_out, specs, PartitionSpec()),
                (specs, laid_out),
            )
            return on_each(grads, state, params, extra)

        return call

    def wire(params: Any, *, num_workers: int, step: int | None = None) -> Any:
        of_device = tx.wire(replica.part(params), num_workers=num_workers, step=step)
        return of_all_devices(of_device, replica.devices, params, num_workers)

    made = Optimizer(tx.init, mapped(tx.update))
    made.apply = None if tx.apply is None else mapped(tx.apply)
    made.wire = wire
    return made
