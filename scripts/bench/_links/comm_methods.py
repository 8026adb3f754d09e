"""Programs of one worker in comm.py: a whole step or round, the same without messages, and the compute alone.

The program without messages is traced with replaced collectives, which return what the worker would send. So the time of
everything else is measured, not estimated.
"""

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.experimental import multihost_utils
from jax.sharding import Mesh, PartitionSpec

import gasloc_jax
import gasloc_jax._round.jit_round as _round_checks
import scape_jax
from scape_gasloc import models
from scape_gasloc.config import AXIS_NAME, WORKER_AXIS
from scape_gasloc.evaluate import place
from scape_gasloc.simulate import METHODS

LATE = {"scape_d0.1_late": "scape_d0.1_bitmap"}  # gathers its masks after the gradients, for overlap.py

Batches = Callable[[], dict[str, np.ndarray]]  # returns this worker's rows of the next global batch


def _late(tx: Any) -> Any:
    """Makes SCAPE gather its masks after the gradients are computed, instead of from the start of the step."""

    def apply(grads: Any, state: Any, params: Any, **extra: Any) -> Any:
        # The masks depend on the gradients by a zero that XLA cannot remove, because a product with 0 may be NaN.
        zero = sum(x.reshape(-1)[0] * 0 for x in jax.tree.leaves(grads)).astype(jnp.uint32)
        masks = jax.tree.map(lambda words: words ^ zero, optax.tree.get(state, "next_mask"))
        return tx.apply(grads, optax.tree.set(state, next_mask=masks), params, **extra)

    late = copy.copy(tx)
    late.apply = apply
    return late


def together() -> None:
    """Waits for all workers, by a few bytes."""
    multihost_utils.sync_global_devices("bench_comm")


@contextlib.contextmanager
def without_messages(num_workers: int) -> Iterator[None]:
    """Replaces collectives in programs that are traced inside: each returns its own operand, in the shape of the result."""

    def gather(x: Any, axis_name: Any, *, tiled: bool = False, **_: Any) -> Any:
        if tiled:
            return jax.tree.map(lambda leaf: jnp.tile(leaf, num_workers), x)
        return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (num_workers, *leaf.shape)), x)

    def psum(x: Any, *_: Any, axis_index_groups: Any = None, **__: Any) -> Any:
        # In a pair, as if the other worker had the same values: pallas_kernels' gloo.swap subtracts its own from the sum.
        return jax.tree.map(lambda w: w + w, x) if axis_index_groups else x

    same = lambda x, *_, **__: x  # noqa: E731
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(lax, "psum", psum))
        for name in ("pmean", "ppermute", "all_to_all"):
            stack.enter_context(mock.patch.object(lax, name, same))
        stack.enter_context(mock.patch.object(lax, "all_gather", gather))
        # This check would miss the collectives.
        stack.enter_context(mock.patch.object(_round_checks, "check_collectives"))
        yield


@dataclasses.dataclass
class Measured:
    """Programs that comm.py runs on every worker; each call returns when this worker is done.

    Attributes:
      whole: runs one step or round.
      alone: runs the same without messages.
      compute: runs the gradients of a step, or all local steps of a round.
      bytes: what a worker sends in a step or round, by the library's closed form.
      steps: inner steps in one call.
    """

    whole: Callable[[], Any]
    alone: Callable[[], Any]
    compute: Callable[[], Any]
    bytes: int
    steps: int


def make(name: str, config: models.LlamaConfig, mesh: Mesh, batches: Batches, local_steps: int) -> Measured:
    """Compiles the programs of a method in simulate.METHODS or `LATE`; every process calls it for the same method."""
    if name in LATE:
        return _step(_late(METHODS[LATE[name]].make()), config, mesh, batches)
    method = METHODS[name]
    if method.in_rounds:
        return _round(method.make(), method.fragments, config, mesh, batches, local_steps)
    return _step(method.make(), config, mesh, batches)


class _Steps:
    """A training step with its parameters and state, which every call replaces."""

    def __init__(self, step: scape_jax.TrainStep, params: Any, opt_state: Any, batch: Any):
        self.step, self.batch = step, batch
        self.params, self.opt_state = params, opt_state

    def __call__(self) -> Any:
        self.params, self.opt_state, metrics = self.step(self.params, self.opt_state, self.batch)
        return jax.block_until_ready(metrics)


def _step(tx: Any, config: models.LlamaConfig, mesh: Mesh, batches: Batches) -> Measured:
    loss_fn, workers = models.loss_fn(config), int(mesh.size)
    mesh = Mesh(mesh.devices, (AXIS_NAME,), axis_types=mesh.axis_types)
    batch = place(batches(), mesh, AXIS_NAME)
    make_step = lambda: scape_jax.make_train_step(loss_fn, tx, mesh, axis_name=AXIS_NAME)  # noqa: E731
    step = make_step()
    params = step.place(models.init_params(config, 0))
    whole = _Steps(step, params, step.init(params), batch)
    for _ in range(1 + getattr(tx, "final_count", 0)):
        whole()
    silent = make_step()
    params = jax.tree.map(jnp.copy, whole.params)
    silent.init(params)  # before the block below, because it checks that messages are sent
    alone = _Steps(silent, params, jax.tree.map(jnp.copy, whole.opt_state), batch)
    with without_messages(workers):
        alone()
    gradients = _on_each(lambda params, batch: scape_jax.loss_and_grads(loss_fn, params, batch, 1), mesh)
    params = jax.tree.map(jnp.copy, whole.params)
    compute = lambda: jax.block_until_ready(gradients(params, batch))  # noqa: E731
    compute()
    return Measured(whole, alone, compute, step.wire_bytes().total_bytes, 1)


def _round(
    outer: gasloc_jax.OuterOptimizer,
    fragments: int,
    config: models.LlamaConfig,
    mesh: Mesh,
    batches: Batches,
    local_steps: int,
) -> Measured:
    mesh = Mesh(mesh.devices, (WORKER_AXIS,), axis_types=mesh.axis_types)
    local = gasloc_jax.make_local_step(models.loss_fn(config), optax.adamw(1e-3))
    params = models.init_params(config, 0)
    read = np.stack([batches()["tokens"] for _ in range(local_steps)])[None]

    def make() -> tuple[gasloc_jax.Round, Callable[[], Any]]:
        run = gasloc_jax.make_round(local, outer, mesh, fragments=fragments)
        state = run.init(params)
        tokens = {"tokens": jax.make_array_from_process_local_data(run.batch_sharding, read)}

        def advance() -> None:
            nonlocal state
            state, _ = jax.block_until_ready(run(state, tokens, local_steps))

        advance()
        return run, advance

    run, whole = make()
    with without_messages(int(mesh.size)):
        _, alone = make()
    steps_alone = _on_each(lambda params, tokens: _steps_alone(local, params, {"tokens": tokens[0]}), mesh)
    tokens = jax.make_array_from_process_local_data(run.batch_sharding, read)
    compute = lambda: jax.block_until_ready(steps_alone(params, tokens))  # noqa: E731
    compute()
    return Measured(whole, alone, compute, run.wire_bytes(params), local_steps)


def _steps_alone(local: gasloc_jax.LocalStep, params: Any, batches: Any) -> Any:
    """The parameters after all local steps of a worker."""

    def step(carry: Any, batch: Any) -> tuple[Any, None]:
        params, state = carry
        params, state, _ = local.step(params, state, batch)
        return (params, state), None

    (params, _), _ = lax.scan(step, (params, local.init(params)), batches)
    return params


def _on_each(fn: Callable[[Any, Any], Any], mesh: Mesh) -> Callable[[Any, Any], Any]:
    """Jits fn(parameters, a worker's part of the data) for all workers; the results get a first axis W."""

    def stacked(params: Any, data: Any) -> Any:
        return jax.tree.map(lambda x: x[None], fn(params, data))

    own = PartitionSpec(*mesh.axis_names)
    return jax.jit(
        jax.shard_map(stacked, mesh=mesh, in_specs=(PartitionSpec(), own), out_specs=own, check_vma=False)
    )
