"""Compares `with_gossip` with a loop that runs a user's step once per worker, and mixes in NumPy."""

import dataclasses
import re
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax as gj
from _scape_common.adapters.model_state import per_worker_key, unwrap_keys
from _scape_common.arrays.trees import named_leaves
from gasloc_jax._with_gossip.state_args import GossipState
from tests.gasloc_jax.side_by_side import mesh_of

WORKERS, H, ROUNDS, RATE, MOMENTUM = 4, 2, 3, 0.8, 0.3
RING = sum(np.roll(np.eye(WORKERS), shift, 0) for shift in (-1, 0, 1)) / 3


@dataclasses.dataclass
class Script:
    """A user's training.

    Attributes:
      state: the step's state arguments.
      batch: number of the step -> its other arguments.
      trained: a pattern for the start of the paths that should be exchanged.
      carry: (result, state) -> the next state, as the user's loop has it.
      after_mixing: updates the arrays by path that follow from the exchanged ones.
    """

    step: Callable
    state: tuple
    batch: Callable
    trained: str
    carry: Callable = lambda result, state: result[: len(state)]
    wrt: Any = None
    batch_axis: int = 0
    after_mixing: Callable = lambda arrays: {}


def in_place(result, state):
    return state


def arrays_of(state):
    state = [x.inner if isinstance(x, GossipState) else x for x in state]
    return {name: np.array(x) for name, x in named_leaves(unwrap_keys(state)) if "/gossip/" not in name}


def by_loop(script):
    """Returns the arrays (W, ...) of all workers after three rounds."""

    def own(x, n):
        return per_worker_key(jnp.array(x), jnp.int32(n))

    def rows(x, n):
        if isinstance(x, np.ndarray):
            return np.split(x, WORKERS, script.batch_axis)[n]
        return own(x, n) if isinstance(x, jax.Array) else x

    def stacked():
        return jax.tree.map(lambda *x: np.stack(x), *map(arrays_of, states))

    states = [jax.tree.map(lambda x, n=n: own(x, n), script.state) for n in range(WORKERS)]
    anchors = {name: x.astype(float) for name, x in stacked().items() if re.match(script.trained, name)}
    momenta = dict.fromkeys(anchors, 0.0)
    for i in range(ROUNDS * H):
        for n, state in enumerate(states):
            batch = jax.tree.map(lambda x, n=n: rows(x, n), script.batch(i))
            states[n] = tuple(script.carry(script.step(*state, *batch), state))
        if (i + 1) % H:
            continue
        reached = stacked()
        for name in anchors:
            gradient = anchors[name] - np.tensordot(RING, reached[name], 1)
            momenta[name] = MOMENTUM * momenta[name] + gradient
            anchors[name] -= RATE * (gradient + MOMENTUM * momenta[name])
        new = anchors | script.after_mixing(anchors)
        for n, state in enumerate(states):
            leaves = [jnp.array(new[k][n], x.dtype) if k in new else x for k, x in named_leaves(state)]
            states[n] = jax.tree.structure(state).unflatten(leaves)
    return stacked()


def by_gossip(script, explicit=False, **options):
    """Returns the wrapped step and its state after three rounds."""
    outer = gj.gasloc(optax.sgd(RATE, MOMENTUM, nesterov=True), gj.ring(), axis_name="data", **options)
    with jax.set_mesh(mesh_of(explicit, data=WORKERS)):
        step = gj.with_gossip(script.step, outer, H, wrt=script.wrt)
        state = step.init(*jax.tree.map(lambda x: x, script.state))
        state = state if len(script.state) > 1 else (state,)
        for i in range(ROUNDS * H):
            batch = script.batch(i)
            if script.batch_axis:
                batch = jax.device_put(batch, jax.P(None, "data"))
            state = script.carry(step(*state, *batch), state)
    return step, state


def exchanged(step):
    return {step._manager._names[i] for i in step._manager._exchange.indices}


def compare(script):
    """Checks which arrays are exchanged, and returns all arrays as `with_gossip` and as the loop leave them."""
    step, state = by_gossip(script)
    assert exchanged(step) == {name for name in arrays_of(script.state) if re.match(script.trained, name)}
    return arrays_of(state), by_loop(script)
