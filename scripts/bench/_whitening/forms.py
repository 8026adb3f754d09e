"""Other forms of whitening than the library's, to compare it with. Roots are by eigenvalues, and kept in float32."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax


@dataclasses.dataclass(frozen=True)
class Form:
    """The defaults are the library's rule.

    Attributes:
      both_sides: a whole factor on the longer side of the layers' matrices, too.
      blocks: the factors of the layers' matrices are so many blocks on the diagonal.
      factors, columns: the parts of the model that get a whole factor, and those that get a diagonal one.
      dtype: of the factors.
    """

    both_sides: bool = False
    blocks: int = 1
    factors: tuple[str, ...] = ("layers", "head", "embed")
    columns: tuple[str, ...] = ("layers", "head")
    dtype: str = "float32"
    decay: float = 0.95


FORMS = {
    "roots by eigenvalues, in float32": Form(),
    "both sides": Form(both_sides=True, columns=("head",)),
    "no diagonal factor": Form(columns=()),
    "four blocks": Form(blocks=4),
    "factors in bfloat16": Form(dtype="bfloat16"),
    "decay 0.8": Form(decay=0.8),
    "the embedding left alone": Form(factors=("layers", "head")),
    "the head left alone": Form(factors=("layers", "embed"), columns=("layers",)),
    "layers only": Form(factors=("layers",), columns=("layers",)),
    "a diagonal factor for the embedding": Form(columns=("layers", "head", "embed")),
}


class _State(NamedTuple):
    count: jax.Array  # type: ignore[assignment]
    own: Any


_State.per_worker = ("own",)  # type: ignore[attr-defined]


def _root(factor: jax.Array) -> jax.Array:
    values, vectors = jnp.linalg.eigh(factor.astype(jnp.float32))
    values = jnp.maximum(values, 0) + 1e-3 * values.mean(-1, keepdims=True)
    return vectors / jnp.sqrt(values[..., None, :]) @ vectors.mT


def _norm(x: jax.Array) -> jax.Array:
    return jnp.linalg.norm(x, axis=(-2, -1), keepdims=True)


def whitening(form: Form) -> optax.GradientTransformation:
    """For the trainer's models, inside `make_train_step`."""

    def is_whitened(path: Any) -> bool:
        return path[0].key in form.factors and "norm" not in jax.tree_util.keystr(path)

    def start(path: Any, x: jax.Array) -> Any:
        sides = sorted(x.shape[-2:])[: 1 + (form.both_sides and path[0].key == "layers")]
        squares = lambda dtype: [jnp.zeros((1, *x.shape[:-2], n, n), dtype) for n in sides]  # noqa: E731
        return squares(form.dtype), squares("float32"), jnp.zeros((1, *x.shape[:-2], 1, max(x.shape[-2:])))

    def init(params: Any) -> _State:
        own = [start(path, x) if is_whitened(path) else None for path, x in jax.tree.leaves_with_path(params)]
        return _State(jnp.zeros((), jnp.int32), own)

    def step(part: str, g: jax.Array, own: Any, count: jax.Array) -> tuple[jax.Array, Any]:
        (factors, roots, columns), unit = own, g / _norm(g)
        new = []
        for factor, side in zip(factors, (unit, unit.mT), strict=False):
            block = jnp.arange(side.shape[-2]) * (form.blocks if part == "layers" else 1) // side.shape[-2]
            same = jnp.broadcast_to(block[:, None] == block[None], factor.shape)
            new.append(jnp.where(same, form.decay * factor + side @ side.mT, 0).astype(form.dtype))
        roots = lax.cond((count < 5) | (count % 10 == 0), lambda: list(map(_root, new)), lambda: roots)
        x = roots[0] @ unit @ roots[1] if len(roots) > 1 else roots[0] @ unit
        if part in form.columns:
            x *= lax.rsqrt(jnp.where(count > 1, columns / columns.mean(-1, keepdims=True), 1.0) + 0.01)
        return x * _norm(g) / _norm(x), (new, roots, 0.99 * columns + jnp.sum(unit**2, -2, keepdims=True))

    def update(grads: Any, state: _State, params: Any = None) -> tuple[Any, _State]:
        leaves, treedef = jax.tree.flatten_with_path(grads)
        results = []
        for (path, g), own in zip(leaves, state.own, strict=True):
            if own is not None:
                turned = (lambda x: x.mT) if g.shape[-2] > g.shape[-1] else (lambda x: x)
                x, own = step(path[0].key, turned(g), jax.tree.map(lambda x: x[0], own), state.count + 1)
                g, own = turned(x), jax.tree.map(lambda x: x[None], own)
            results.append((g, own))
        return treedef.unflatten([g for g, _ in results]), _State(
            state.count + 1, [own for _, own in results]
        )

    return optax.GradientTransformation(init, update)
