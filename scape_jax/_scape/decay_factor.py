"""Moves the weight decay factor s of `sharded.py` into the parameters, so that the working copy stays close to the model.

Multiplying a bfloat16 copy again and again would let its rounding errors add up, and fetching it anew from the master
weights would cost a dense all-gather. So s moves in ticks of 2^(-1/88), and a tick puts each value on the grid of the powers
of that number. The grid is just coarser than bfloat16, so a rounded grid point still identifies its power: further
ticks add no error. The lookup is in integers, which gives all workers the same bits.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.typing import PyTree

_TICKS = 88  # in a factor of 2
_MANTISSAS = 128  # of bfloat16
_SIGN, _INFINITY = 0x8000, 0x7F80
_TICK_OF_MANTISSA = np.rint(_TICKS * np.log2(1 + np.arange(_MANTISSAS) / _MANTISSAS)).astype(np.int32)
_MANTISSA_OF_TICK = np.rint(_MANTISSAS * (2 ** (np.arange(_TICKS) / _TICKS) - 1)).astype(np.int32)
# The relative error of a bfloat16 copy: rounded from its master, then to the grid, and from there to bfloat16.
_MAX_COPY_ERROR = 0.012


def fold_scale(scale: jax.Array, phi: PyTree) -> tuple[jax.Array, Any]:
    """Returns s within half a tick of 1, and `phi` scaled so that their product stays the same."""

    def ticks_in(scale: jax.Array) -> jax.Array:
        return jnp.where(scale > 0, jnp.round(_TICKS * jnp.log2(scale)), 0.0)

    def fold(carry: tuple[jax.Array, jax.Array, PyTree]) -> tuple[jax.Array, jax.Array, PyTree]:
        ticks, scale, phi = carry
        factor = jnp.exp2(ticks / _TICKS)

        def multiply(x: jax.Array) -> jax.Array:
            return _shift_on_grid(x, ticks.astype(jnp.int32)) if x.dtype == jnp.bfloat16 else factor * x

        return jnp.zeros_like(ticks), scale / factor, jax.tree.map(multiply, phi)

    # Unlike a conditional, a loop that is not entered copies nothing.
    return lax.while_loop(lambda carry: carry[0] != 0, fold, (ticks_in(scale), scale, phi))[1:]


def _shift_on_grid(x: jax.Array, ticks: jax.Array) -> jax.Array:
    """Multiplies bfloat16 values by 2^(ticks/88), after rounding them to the grid."""
    bits = lax.bitcast_convert_type(x, jnp.uint16).astype(jnp.int32)
    magnitude = bits & ~_SIGN
    # The exponent and the mantissa give the logarithm in ticks. After the shift, it is split into these two again.
    power = magnitude // _MANTISSAS * _TICKS + jnp.asarray(_TICK_OF_MANTISSA)[magnitude % _MANTISSAS] + ticks
    moved = power // _TICKS * _MANTISSAS + jnp.asarray(_MANTISSA_OF_TICK)[power % _TICKS]
    moved = jnp.where((power < _TICKS) | (magnitude == 0), 0, moved)  # subnormal numbers are flushed to zero
    bits = jnp.where(magnitude < _INFINITY, bits & _SIGN | moved, bits)
    return lax.bitcast_convert_type(bits.astype(jnp.uint16), jnp.bfloat16)


def follow_copy(master: jax.Array, copy: jax.Array, scale: jax.Array) -> jax.Array:
    """Returns the master weights, except where the working copy differs by more than rounding: the user has set those."""
    value = copy.astype(jnp.float32)
    if copy.dtype != jnp.bfloat16:
        return value
    is_rounded = lax.reduce_precision(master, exponent_bits=8, mantissa_bits=7) == value
    # While s is exactly 1 nothing has decayed, so no value has moved to the grid.
    is_on_grid = (scale != 1) & (abs(value - master) <= _MAX_COPY_ERROR * abs(master))
    return jnp.where(is_rounded | is_on_grid, master, value)
