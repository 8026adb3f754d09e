"""Changes of onebit that the ladder tries, around the library's optimizer. None gains enough."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import scape_jax


class _Squares(NamedTuple):
    """For each matrix the running sums of its rows' and its columns' mean squares; None for other leaves."""

    sums: list[Any]


_Squares.per_worker = ("sums",)  # type: ignore[attr-defined]


def balanced(power: Any) -> optax.GradientTransformation:
    """Divides a worker's gradients by a power of the sizes of their rows and columns, so that large ones drown no others."""

    def squares(g: jax.Array) -> tuple[jax.Array, ...]:
        return tuple(jnp.mean(g * g, axis, keepdims=True)[None] for axis in (-1, -2))

    def factor(sums: jax.Array, axis: int) -> jax.Array:
        return (sums[0] / (sums[0].mean(axis, keepdims=True) + 1e-30) + 1e-3) ** (-power / 2)

    def init(params: Any) -> _Squares:
        leaves = jax.tree.leaves_with_path(params)
        return _Squares([None if "norm" in str(path) else squares(jnp.zeros_like(x)) for path, x in leaves])

    def update(grads: Any, state: _Squares, params: Any = None) -> tuple[Any, _Squares]:
        leaves, treedef = jax.tree.flatten(grads)
        sums = list(state.sums)
        for i, g in enumerate(leaves):
            if sums[i] is not None:
                rows, columns = sums[i] = jax.tree.map(lambda old, new: 0.99 * old + new, sums[i], squares(g))
                leaves[i] = g * factor(rows, -2) * factor(columns, -1)
        return treedef.unflatten(leaves), _Squares(sums)

    return optax.GradientTransformation(init, update)


def by_agreement(onebit: Any, b1: Any, power: Any, axis_name: str) -> optax.GradientTransformationExtraArgs:
    """`onebit` at density 1 whose steps in a row are longer while its gradients agree, by a ** power.

    a = sqrt(mean(m^2) / v) with v <- b1^2 v + mean(s^2) is 1 for independent gradients. It costs 8 bytes for each row.
    """

    def rule_of(state: Any) -> scape_jax.OneBitState:
        return state[0]

    def init(params: Any) -> Any:
        inner = onebit.init(params)
        return inner, jnp.zeros(jax.lax.axis_size(axis_name) * rule_of(inner).momentum.shape[1])

    def of_all_rows(own: jax.Array) -> jax.Array:
        is_own = jnp.arange(jax.lax.axis_size(axis_name)) == jax.lax.axis_index(axis_name)
        return jax.lax.psum(is_own[:, None] * jnp.mean(own**2, axis=-1), axis_name).reshape(-1)

    def update(grads: Any, state: Any, params: Any, **extra: Any) -> Any:
        before, v = state
        updates, inner = onebit.update(grads, before, params, **extra)
        m = rule_of(inner).momentum
        v = b1**2 * v + of_all_rows(m - b1 * rule_of(before).momentum)
        factors = jnp.repeat((of_all_rows(m) / (v + 1e-30)) ** (power / 2), m.shape[-1])
        leaves, treedef = jax.tree.flatten(updates)
        start = 0
        for i, residual in enumerate(treedef.flatten_up_to(rule_of(inner).residual)):
            if residual is not None:  # else the leaf travels whole
                leaves[i] *= factors[start : start + leaves[i].size].reshape(leaves[i].shape)
                start += residual.size
        return treedef.unflatten(leaves), (inner, v)

    return optax.GradientTransformationExtraArgs(init, update)
