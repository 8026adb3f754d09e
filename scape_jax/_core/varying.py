"""Types values as varying between workers or as replicated, for `shard_map`'s `check_vma`.

check_vma follows where values come from, not what they are: m_t is in the same buffer as the residual, so what is
read from there counts as varying although m_t is equal on all workers by construction. Saying so costs nothing.
Under check_vma=False, or without an axis, these functions do nothing.
"""

import jax
from jax import lax

from _scape_common.mesh.axis import assume_replicated

AxisName = str | tuple[str, ...] | None


def axis_tuple(axis_name: AxisName) -> tuple[str, ...]:
    """Normalizes an `axis_name` argument to a tuple of names."""
    return () if axis_name is None else (axis_name,) if isinstance(axis_name, str) else tuple(axis_name)


def varying_axes(x: jax.Array) -> frozenset[str]:
    """Returns the axes along which `shard_map` types `x` as varying. There are none without `check_vma` or in a vmap."""
    return jax.typeof(x).manual_axis_type.varying & set(jax.sharding.get_abstract_mesh().manual_axes)


def mark_replicated(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """Types `x` as replicated over the workers, without checking or communicating."""
    return assume_replicated(x, axis_tuple(axis_name))


def mark_varying(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """Types `x` as varying between workers, if `shard_map` checks types at all."""
    axes = axis_tuple(axis_name)
    if not axes:
        return x
    typed = varying_axes(lax.axis_index(axes)) - varying_axes(x)
    return lax.pcast(x, tuple(a for a in axes if a in typed), to="varying")


def varying_like(x: jax.Array, other: jax.Array) -> jax.Array:
    """Types `x` as varying along the same axes as `other`, as loop carries and branches require."""
    return mark_varying(x, tuple(sorted(varying_axes(other))))
