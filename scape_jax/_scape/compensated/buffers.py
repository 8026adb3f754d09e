"""Keeps a sparse leaf's arrays during a step, and reads and writes the entries that an exchange sends.

One array holds an entry's moment or its residual, since it never has both. The equations of `step.py` see them apart.
That array is h, g is the local gradient, and tau counts the steps since an entry was sent. An exchange sends one entry of
each window of consecutive ones, named by its offset there, and a slot is a window's place in the message.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.mesh.axis import assume_replicated, mark_varying
from scape_jax._scape.compensated.exchange import resize
from scape_jax._scape.compensated.waits import default_score
from scape_jax._scape.compensated.windows import Windows, pack_offsets, unpack_offsets
from scape_jax._scape.options import ScapeOptions

SENT = 0  # the tau of an entry that this step has sent
_MAX_AGE = 254  # so that tau, which is one more, fits into a byte


class Buffers(NamedTuple):
    """Holds a leaf's flat arrays between exchanges. Each changes only at the entries that are sent."""

    h: jax.Array  # m_{t-1} where tau is 1, and else the residual; m_t once sent
    g: jax.Array  # the local gradient; the update u_t once sent, which saves an array of that size
    tau: jax.Array  # uint8
    offsets: jax.Array  # of the entries that the next exchange sends


def start(
    opts: ScapeOptions, windows: Windows, h: jax.Array, g: jax.Array, age: jax.Array, mask: jax.Array
) -> Buffers:
    """Returns a leaf before the step's first exchange, from its gradient and its arrays in the state."""
    h = mark_varying(h, opts.axis_name).reshape(-1)
    g = mark_varying(g, opts.axis_name).reshape(-1)
    tau = jnp.minimum(age.reshape(-1), _MAX_AGE) + 1
    offsets = unpack_offsets(mask, windows.count, windows.length)
    return Buffers(h, g, tau, resize(offsets, windows.slots))


def select(
    opts: ScapeOptions,
    windows: Windows,
    leaf: Buffers,
    clip_factor: jax.Array,
    shard: jax.Array,
    goes_on: jax.Array,
) -> jax.Array:
    """Returns the offset of the best-scoring entry in each window of a shard. If the step `goes_on`, sent ones are out."""
    h, g, tau = (windows.take_shard(x, shard) for x in (leaf.h, leaf.g, leaf.tau))
    moment = _local_moment(opts, h, clip_factor * g, tau)
    scores = (opts.score or default_score)(moment, jnp.maximum(tau, 1))

    first_window = shard * windows.per_shard
    offsets = jnp.pad(leaf.offsets, (0, windows.num_workers))
    being_sent = lax.dynamic_slice_in_dim(offsets, first_window, len(h), allow_negative_indices=False)
    rows, columns = first_window + jnp.arange(len(h))[:, None], jnp.arange(windows.length)[None]
    is_padding = rows * windows.length + columns >= windows.size
    is_taken = (tau == SENT) | (columns == being_sent[:, None])
    return windows.argmax(jnp.where(is_padding | (goes_on & is_taken), -jnp.inf, scores))


def gather(windows: Windows, leaf: Buffers) -> tuple[jax.Array, ...]:
    """Returns (position, h, g, tau) for each slot. Padding has the tau of an entry that was sent."""
    at = windows.positions(leaf.offsets)
    h, g, tau = (x.at[at].get(mode="clip", wrap_negative_indices=False) for x in (leaf.h, leaf.g, leaf.tau))
    return at, h, g, jnp.where(at < windows.size, tau, SENT)


def scatter(
    _: Windows, leaf: Buffers, at: jax.Array, m: jax.Array, u: jax.Array, offsets: jax.Array
) -> Buffers:
    """Writes an exchange's results in place, and touches no other entries."""

    def put(x: jax.Array, new: jax.Array | int) -> jax.Array:
        return x.at[at].set(new, mode="drop", wrap_negative_indices=False)

    return Buffers(put(leaf.h, m), put(leaf.g, u), put(leaf.tau, SENT), offsets)


def scatter_elementwise(
    windows: Windows, leaf: Buffers, at: jax.Array, m: jax.Array, u: jax.Array, offsets: jax.Array
) -> Buffers:
    """Computes `scatter` in a form that XLA fuses into the step's last pass, if no loop lies between them."""
    is_sent = windows.spread(at) == jnp.arange(windows.size)
    h = jnp.where(is_sent, windows.spread(m), leaf.h)
    g = jnp.where(is_sent, windows.spread(u), leaf.g)
    return Buffers(h, g, jnp.where(is_sent, SENT, leaf.tau), offsets)


def finish(
    opts: ScapeOptions,
    shape: tuple[int, ...],
    leaf: Buffers,
    mask: jax.Array,
    clip_factor: jax.Array,
    ok: jax.Array,
) -> tuple[jax.Array, ...]:
    """Adds the gradients that were not sent to the residual. Returns u_t, and the state's new h, age and mask.

    u_t is the update's direction, which is 0 where nothing was sent. Unless the step is `ok`, the state stays as it was.
    """
    u = jnp.where(leaf.tau.reshape(shape) == SENT, leaf.g.reshape(shape), 0.0)
    h = jnp.where(ok, _local_moment(opts, leaf.h, clip_factor * leaf.g, leaf.tau), leaf.h)
    age = jnp.where(ok, jnp.minimum(leaf.tau, _MAX_AGE), leaf.tau - 1)
    mask = jnp.where(ok, resize(pack_offsets(leaf.offsets, opts.window), mask.size), mask)

    h, age = materialize_on_cpu((h, age))  # while flat, so that all leaves of one size share their kernels
    return assume_replicated(u, opts.axis_name), h.reshape(shape)[None], age.reshape(shape), mask


def _local_moment(opts: ScapeOptions, h: jax.Array, g: jax.Array, tau: jax.Array) -> jax.Array:
    """Returns mt^n from the clipped local gradient, and m_t where an entry has been sent."""
    return jnp.where(tau == SENT, h, jnp.where(tau == 1, opts.b1 * h, h) + (1 - opts.b1) * g)
