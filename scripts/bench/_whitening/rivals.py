"""The outer steps of two published methods that the libraries do not offer: IsoLoCo's, and SparseLoCo's with local steps."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from scape_jax._baselines.chunks import ChunkExchange, chunk_bytes, index_bits, leaf_chunks
from scape_jax._baselines.sparseloco import _two_bit_codec
from scripts.bench._lib import english, loop
from scripts.bench._whitening.point import ROUND, Run

_CHUNK, _ERROR_DECAY = 4096, 0.95


def isotropic() -> optax.GradientTransformation:
    """IsoLoCo, arXiv 2607.03011: each matrix keeps its singular vectors, and gets the mean of its singular values."""

    def equalize(path: Any, x: jax.Array) -> jax.Array:
        if x.ndim < 2 or "norm" in jax.tree_util.keystr(path):
            return x
        left, values, right = jnp.linalg.svd(x, full_matrices=False)
        return values.mean(-1)[..., None, None] * (left @ right)

    return optax.stateless(lambda updates, _: jax.tree.map_with_path(equalize, updates))


def sparseloco(program: Run, loss_fn: Callable[..., Any], inner: Any, like: Any) -> english.Trainer:
    """SparseLoCo, arXiv 2508.15706: after each round the largest entries of each chunk travel, in two bits.

    The messages are those of `scape_jax.sparseloco`. The state is (parameters, inner states, residuals).
    """
    chunks = leaf_chunks(like, program.density, _CHUNK)
    in_chunks = ChunkExchange(chunks, jax.tree.structure(like), index_bits(_CHUNK), "worker")

    def local_step(carry: Any, tokens: jax.Array) -> Any:
        loss, grads = jax.value_and_grad(loss_fn)(carry[0], {"tokens": tokens})
        updates, state = inner.update(grads, carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), loss

    def exchange(unsent: Any) -> Any:
        left, places, values = in_chunks.send_largest(in_chunks.split(unsent), _two_bit_codec(in_chunks))
        return in_chunks.join(in_chunks.mean_of_senders(places, values)), in_chunks.join(left)

    @jax.jit
    def round_(state: Any, tokens: jax.Array) -> Any:
        params, inner_states, residuals = state
        rate = optax.tree.get(inner_states, "the_outer_rate")[0]  # stored by `english.holding`
        (ends, inner_states), losses = lax.map(
            lambda own: lax.scan(local_step, (params, own[0]), own[1]), (inner_states, tokens)
        )
        unsent = jax.tree.map(lambda e, x, end: _ERROR_DECAY * e + x[None] - end, residuals, params, ends)
        means, residuals = jax.vmap(exchange, axis_name="worker")(unsent)
        params = jax.tree.map(lambda x, mean: x - rate * mean[0], params, means)
        return (params, inner_states, residuals), losses

    def start(params: Any) -> Any:
        own = inner.init(params), optax.tree.zeros_like(params)
        return params, *jax.tree.map(lambda x: jnp.stack([x] * program.workers), own)

    def advance(state: Any, group: np.ndarray) -> Any:
        return round_(state, loop.split_by_worker(group, program.workers))

    sent = chunk_bytes(like, program.workers, program.density, _CHUNK, value_bits=2, levels=2).total_bytes
    return english.Trainer(start, advance, lambda state: state[0], sent // ROUND)
