"""Types for shard_map's check_vma: whether a value differs between workers ("varying") or is the same on all.

check_vma follows where values come from, not what they are: m_t lies in the same buffer as the residual, so what is
read from there counts as varying although m_t is equal on all workers by construction. Saying so costs nothing.
Under check_vma=False, or without an axis, these functions do nothing.
"""

import jax
from jax import lax

from pallas_kernels.workers._mesh.axis import alike

AxisName = str | tuple[str, ...] | None


def axes_of(axis_name: AxisName) -> tuple[str, ...]:
    """The names as a tuple."""
    return () if axis_name is None else (axis_name,) if isinstance(axis_name, str) else tuple(axis_name)


def varying_axes(x: jax.Array) -> frozenset[str]:
    """The axes along which `x` is typed as varying by shard_map; none under check_vma=False or in a vmap."""
    return jax.typeof(x).manual_axis_type.varying & set(jax.sharding.get_abstract_mesh().manual_axes)


def equal_on_workers(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """`x`, typed as the same on all workers. Asserts that it is: nothing is checked or communicated."""
    return alike(x, axes_of(axis_name))


def own_on_workers(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """`x`, typed as different on each worker, if shard_map checks types at all."""
    axes = axes_of(axis_name)
    if not axes:
        return x
    typed = varying_axes(lax.axis_index(axes)) - varying_axes(x)
    return lax.pcast(x, tuple(a for a in axes if a in typed), to="varying")


def varying_like(x: jax.Array, other: jax.Array) -> jax.Array:
    """`x`, typed as different on each worker wherever `other` is, as the two sides of a loop or a branch must be."""
    return own_on_workers(x, tuple(sorted(varying_axes(other))))
