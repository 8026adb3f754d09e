"""Writes GASLoC in a few readable lines, as one round of all workers on one matrix.

Source: GASLoC, arXiv 2606.11081, Algorithm 1, with Nesterov's momentum as the outer optimizer.

All workers live in one array with a leading axis W, and the product with the mixing matrix is what crosses the network.
`gasloc_jax.make_round` with `gasloc_jax.gasloc` runs the same rounds with each worker on devices of its own, for whole
models and any outer optimizer. It also drops local steps that end in numbers that are not finite.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array


def gasloc_round(
    theta: Array,
    b: Array,
    state: Any,
    batches: Array,
    steps: Array,
    mix: Array,
    loss_fn: Callable[[Array, Array], Array],
    inner: optax.GradientTransformation,
    *,
    learning_rate: float = 0.7,
    gamma: float = 0.9,
) -> tuple[Array, Array, Any]:
    """Runs one round of GASLoC, and returns the new (theta, b, state).

    With theta^i the parameters of worker i at the start of the round, and Wt the mixing matrix of the round's graph:

        y^i     = H_i steps of the inner optimizer from theta^i     nothing is sent
        z^i     = sum_j Wt_ij y^j                                   gossip: one message to each peer
        Delta^i = theta^i - z^i                                     what the outer optimizer takes as its gradient
        b^i     = gamma b^i + Delta^i                               outer momentum (Nesterov)
        theta^i = theta^i - eta (Delta^i + gamma b^i)

    Args:
      theta: the matrix of each worker, (W, rows, columns).
      b: outer momentum, of the same shape, 0 at first.
      state: of the inner optimizer, `jax.vmap(inner.init)(theta)` at first.
      batches: (W, H, ...), a batch for each local step.
      steps: int (W,), H_i of each worker, at most H.
      mix: Wt, (W, W). In pairs, rows hold 1/2 twice: `gasloc_jax.random_pairs().build(W).matrix(round)`.
      loss_fn: (parameters of a worker, batch) -> loss.
      inner: any optax transformation, AdamW in the paper.
      learning_rate: eta.

    Example:
      >>> import jax, jax.numpy as jnp, optax
      >>> from gasloc_jax.plain import gasloc_round
      >>> theta, inner = jnp.ones((2, 3, 4)), optax.sgd(0.1)  # two workers, which meet
      >>> state, mix = jax.vmap(inner.init)(theta), jnp.full((2, 2), 0.5)
      >>> loss_fn = lambda theta, batch: jnp.sum(theta * batch)
      >>> batches, steps = jnp.ones((2, 5, 3, 4)), jnp.array([5, 3])
      >>> theta, b, state = gasloc_round(theta, 0 * theta, state, batches, steps, mix, loss_fn, inner)
    """

    def local_steps(theta: Array, state: Any, batches: Array, steps: Array) -> tuple[Array, Any]:
        def step(h: Array, carry: tuple[Array, Any]) -> tuple[Array, Any]:
            theta, state = carry
            updates, state = inner.update(jax.grad(loss_fn)(theta, batches[h]), state, theta)
            return theta + updates, state

        return jax.lax.fori_loop(0, steps, step, (theta, state))

    y, state = jax.vmap(local_steps)(theta, state, batches, steps)
    z = jnp.einsum("ij,j...->i...", mix, y, precision="highest")
    delta = theta - z
    b = gamma * b + delta
    return theta - learning_rate * (delta + gamma * b), b, state


def spice_mix(
    theta: Array, y: Array, e: Array, mix: Array, k: int, beta: float = 0.95
) -> tuple[Array, Array]:
    """Mixes sparsely by SPICE (arXiv 2611.23053), and returns the z for `gasloc_round` and the new residual.

        M^i = the k largest |beta e^i + theta^i - y^i| of each row
        s^i = y^i - M^i beta e^i                                     sent on M^i to each peer
        e^i = (1 - M^i) (beta e^i + theta^i - y^i)
        z^i = the mean of s over i and those of its peers that sent the entry

    Args:
      theta, y, mix: as in `gasloc_round`; a row is a chunk, of 4096 entries in the paper.
      e: residual, of the shape of theta, 0 at first.
    """
    accumulated = beta * e + theta - y
    mask = jnp.argsort(jnp.argsort(-jnp.abs(accumulated))) < k
    sent = y - mask * beta * e
    weights = mix[:, :, None, None] * (mask[None] | jnp.eye(len(mix), dtype=bool)[:, :, None, None])
    return (weights * sent[None]).sum(1) / weights.sum(1), jnp.where(mask, 0, accumulated)


def _modulo_mix(y: Array, mix: Array, rotation: Array, sampled: Array) -> Array:
    """Mixes one chunk with messages of four bits per entry, and returns the z for `gasloc_round`.

    Args:
      y: the chunk of each worker, (W, N).
      mix: as in `gasloc_round`.
      rotation: a random orthogonal matrix (N, N), the same on all workers.
      sampled: the indices of the entries from which two peers estimate their distance.
    """
    r = jnp.matmul(y, rotation.T, precision="highest")
    own, peer = r[:, None], r[None, :]
    distance = jnp.sqrt(jnp.mean((peer - own)[..., sampled] ** 2, -1, keepdims=True))  # the first message
    step = jax.lax.reduce_precision(0.55 * distance, exponent_bits=8, mantissa_bits=5)
    received = jnp.round(peer / step) % 16  # the second
    levels = (received - jnp.round(own / step) + 8) % 16 - 8
    difference = jnp.where((step > 0) & (levels != -8), step * levels, 0)
    return y + jnp.einsum("ij,ijn,nm->im", mix, difference, rotation, precision="highest")
