"""Implements SCAPE's update after the exchange in plain JAX (arXiv 2607.01678, Algorithm 1, from ghat on)."""

import dataclasses
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.adams import Coefficients, adams
from _scape_common.codecs import bits
from pallas_kernels._rows import Rows
from pallas_kernels.compact import reference as compact
from pallas_kernels.moment_pass.reference import semi_updated
from pallas_kernels.select.reference import select_words

NUM_SCALARS = 12


class Scalars(NamedTuple):
    """Holds the scalars of one step, as Python numbers or float32 arrays.

    Attributes:
      ok: 1, or 0 to leave everything as it is.
      scale: factor of the summed payload, 1 / W.
      clip: the clip factor.
      eta: learning rate.
      decay: eta * lam if parameters are written, lam if an update is.
      rule: the coefficients of AdamS.
    """

    ok: Any
    scale: Any
    clip: Any
    eta: Any
    decay: Any
    rule: Coefficients


@dataclasses.dataclass(frozen=True)
class Settings:
    """Holds the static settings of a step.

    Attributes:
      bias_correction: see `adams`.
      clip_all: the clip factor acts on what enters m and v. False: only on what enters v (the paper's listing).
      finite: off the mask, a gradient that is not finite, or is beyond 2^40, counts as zero.
      update: write -eta (u + lam theta), zero if the step is skipped, instead of the parameters.
      select: write the mask of the next step instead of this one's.
    """

    bias_correction: str = "both"
    clip_all: bool = True
    finite: bool = False
    update: bool = False
    select: bool = False


def new_moment_and_update(
    h: jax.Array, had_m: jax.Array, total: jax.Array, s: Scalars, settings: Settings
) -> tuple[jax.Array, jax.Array]:
    """Returns AdamS's (m_t, u_t), which count only where this step's mask keeps an entry.

    `h` holds m_{t-1} where `had_m`, and `total` is the payload's sum over the workers.
    """
    mean = total * s.scale
    clipped = s.clip * mean
    in_m = clipped if settings.clip_all else mean
    return adams(in_m, jnp.where(had_m, h, 0.0), clipped, s.rule, settings.bias_correction)


def new_parameters(
    theta: Any, u: jax.Array, kept: jax.Array, s: Scalars, settings: Settings, dtype: jnp.dtype
) -> jax.Array:
    """Returns the parameters after the decay and, where `kept`, the step along `u`.

    With `settings.update` it returns their change instead, and `theta` may be None for no decay.
    """
    x = None if theta is None else theta.astype(jnp.float32)
    if settings.update:
        change = jnp.where(kept, u, 0.0)
        change = change if x is None else s.decay * x + change
        # -0.0 is the one number that leaves every parameter bit-equal when added.
        return jnp.where(s.ok, -s.eta * change, -0.0).astype(dtype)
    decayed = x - s.decay * x
    new = jnp.where(kept, decayed + -s.eta * u, decayed).astype(dtype)
    return jnp.where(s.ok, new, theta)


def scalars_of(packed: Iterable[jax.Array]) -> Scalars:
    """Unpacks the float32 (12,) of `pack_scalars`."""
    ok, scale, clip, eta, decay, *rule = packed
    return Scalars(ok > 0, scale, clip, eta, decay, Coefficients(*rule))


def pack_scalars(s: Scalars, extra: Iterable[Any] = ()) -> jax.Array:
    """Packs a step's scalars into one float32 vector (12,), followed by the numbers in `extra`."""
    return jnp.stack([jnp.asarray(x, jnp.float32) for x in (*s[:-1], *s.rule, *extra)])


def update(
    packed: jax.Array,
    theta: jax.Array,
    h: jax.Array,
    g: jax.Array,
    last: jax.Array,
    words: jax.Array,
    total: jax.Array,
    *after: jax.Array,
    rows: Rows,
    first: int | jax.Array,
    settings: Settings,
    dtype: jnp.dtype,
    word_starts: Callable[..., jax.Array] = compact.word_starts,
    pack: Callable[..., jax.Array] = bits.pack,
) -> tuple[jax.Array, ...]:
    """Updates one leaf from the sum over workers, and returns (parameters or update, h, mask).

    `last` and `words` are the packed masks of the last step and of this one, and `total[first:]` has the kept entries' sums.
    All arrays are flat, and `theta` is empty for an update without decay. The arrays in `after` only order the kernels.
    """
    s = scalars_of(packed[:NUM_SCALARS])
    rank = compact.ranks(words, rows=rows, word_starts=word_starts)
    kept = rank < rows.kept
    total = total if total.size else jnp.zeros(1)  # JAX cannot index an empty array
    dense_sums = total.at[first + rank].get(mode="clip", wrap_negative_indices=False).astype(jnp.float32)
    holds_m = bits.unpack(last, rows.size)
    x = theta if theta.size or not settings.update else None
    m, u = new_moment_and_update(h, holds_m, dense_sums, s, settings)
    residual = semi_updated(h, g.astype(jnp.float32), holds_m, s.rule.b1, s.rule.rest1, settings.finite)
    new_h = jnp.where(s.ok, jnp.where(kept, m, residual), h)
    out = new_parameters(x, u, kept, s, settings, dtype)
    if settings.select:  # the two scalars after the usual ones are k of a full row and of the last
        is_last_row = jnp.arange(rows.count) == rows.count - 1
        k = packed[NUM_SCALARS + is_last_row].astype(jnp.int32)
        last, words = words, select_words(residual, k, rows=rows, pack=pack)
    return out, new_h, jnp.where(s.ok, words, last) & bits.ones_mask(rows.size)
