"""Programs of one worker in comm.py: a whole step or round, the same without messages, and the compute alone.

The program without messages is traced with replaced collectives, which return what the worker would send. So the time of
everything else is measured, not estimated.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh, PartitionSpec

import gasloc_jax
import gasloc_jax._round.jit_round as _round_checks
import scape_jax
from scape_gasloc import models
from scape_gasloc.config import AXIS_NAME, WORKER_AXIS
from scape_gasloc.data._loader import make_loader
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.evaluate import place
from scape_gasloc.simulate import METHODS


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


class Programs(NamedTuple):
    """What comm.py runs on every worker. Each call returns when this worker is done."""

    whole: Callable[[], Any]  # a step or round
    alone: Callable[[], Any]  # the same without messages
    compute: Callable[[], Any]  # the gradients of a step, or all local steps of a round
    bytes: int  # that a worker sends in a call, by the library's closed form
    steps: int  # inner steps in a call


def make_programs(name: str, config: models.LlamaConfig, mesh: Mesh, rows: int, local_steps: int) -> Programs:
    """Compiles the programs of a method in simulate.METHODS. Every process calls it for the same method."""
    method, own = METHODS[name], {"process_index": jax.process_index(), "process_count": int(mesh.size)}
    workers = int(mesh.size)
    shape = {"global_batch": rows * workers, "length": config.max_length, "num_workers": workers}
    with make_loader(prepare_stdlib().train, seed=0, **shape, **own) as loader:
        tokens = np.stack([next(loader)["tokens"] for _ in range(local_steps)])
    if method.in_rounds:
        return _round(method.make(), method.fragments, config, mesh, tokens)
    return _step(method.make(), config, mesh, tokens[0])


def _step(tx: Any, config: models.LlamaConfig, mesh: Mesh, tokens: np.ndarray) -> Programs:
    loss_fn, workers = models.loss_fn(config), int(mesh.size)
    mesh = Mesh(mesh.devices, (AXIS_NAME,), axis_types=mesh.axis_types)
    batch = place({"tokens": tokens}, mesh, AXIS_NAME)
    step, silent = (scape_jax.make_train_step(loss_fn, tx, mesh, axis_name=AXIS_NAME) for _ in range(2))
    params = step.place(models.init_params(config, 0))
    states = {"whole": (params, step.init(params))}

    def advance(name: str, train_step: scape_jax.TrainStep) -> None:
        params, opt_state, _ = jax.block_until_ready(train_step(*states[name], batch))
        states[name] = params, opt_state

    whole, alone = functools.partial(advance, "whole", step), functools.partial(advance, "alone", silent)
    for _ in range(1 + getattr(tx, "final_count", 0)):
        whole()
    states["alone"] = jax.tree.map(jnp.copy, states["whole"])
    silent.init(states["alone"][0])  # before the block below, because it checks that messages are sent
    with without_messages(workers):
        alone()
    gradients = _on_each(lambda params, batch: scape_jax.loss_and_grads(loss_fn, params, batch, 1), mesh)
    params = jax.tree.map(jnp.copy, states["whole"][0])
    compute = lambda: jax.block_until_ready(gradients(params, batch))  # noqa: E731
    compute()
    return Programs(whole, alone, compute, step.wire_bytes().total_bytes, 1)


def _round(outer: Any, fragments: int, config: models.LlamaConfig, mesh: Mesh, text: np.ndarray) -> Programs:
    mesh = Mesh(mesh.devices, (WORKER_AXIS,), axis_types=mesh.axis_types)
    local = gasloc_jax.make_local_step(models.loss_fn(config), optax.adamw(1e-3))
    params, local_steps, read = models.init_params(config, 0), len(text), text[None]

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
    return Programs(whole, alone, compute, run.wire_bytes(params), local_steps)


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

    def with_worker_axis(params: Any, data: Any) -> Any:
        return jax.tree.map(lambda x: x[None], fn(params, data))

    own = PartitionSpec(*mesh.axis_names)
    return jax.jit(
        jax.shard_map(
            with_worker_axis, mesh=mesh, in_specs=(PartitionSpec(), own), out_specs=own, check_vma=False
        )
    )
