"""A trial: the update takes the last step's gradients, while a thread computes the next ones in a program of its own."""

import concurrent.futures
from typing import Any

import jax
from jax.sharding import PartitionSpec


def late_step(loss_fn: Any, layout: Any, update: Any) -> Any:
    """In place of `step_program`, for plain trees of parameters. The waiting gradients are in no checkpoint."""
    whole, own, state = PartitionSpec(), PartitionSpec(layout.axis_name), layout.state.specs

    def gradients(params: Any, batch: Any) -> Any:
        return jax.tree.map(lambda x: x[None], jax.value_and_grad(loss_fn)(params, batch))

    def exchange(params: Any, opt_state: Any, found: Any) -> Any:
        loss, grads = jax.tree.map(lambda x: x[0], found)
        return update(params, opt_state, grads, loss)

    first = jax.jit(layout.mapped(gradients, (whole, own), own))
    second = jax.jit(layout.mapped(exchange, (whole, state, own), (whole, state, whole)), donate_argnums=1)
    pool, held = concurrent.futures.ThreadPoolExecutor(1), []

    def step(params: Any, opt_state: Any, rest: Any, batch: Any) -> Any:
        coming = pool.submit(lambda: jax.block_until_ready(first(params, batch)))
        found = held.pop() if held else coming.result()
        new, opt_state, metrics = jax.block_until_ready(second(params, opt_state, found))
        held.append(coming.result())
        return new, opt_state, [], metrics

    return step
