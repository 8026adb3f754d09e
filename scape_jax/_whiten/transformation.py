"""Whitens each worker's gradients with local statistics, which are never sent.

Ours, from Shampoo's factors (arXiv 1802.09568). A compressor's error is about as large in every direction, while a
gradient's strength differs by orders of magnitude, so the error drowns the weak directions, by which Muon gains. Whitening
is nearly linear in the gradient, so the workers' mean still averages their noise. For G with its shorter side first:

    U  = G / |G|
    F <- decay F + U U^T                      a full factor for the shorter side
    P  = (F + damping I)^(-1/2)               recomputed in the first steps, and then every few
    X  = P U (c / mean(c) + 0.01)^(-1/2)      a diagonal one for the longer side
    c <- 0.99 c + squares of U's columns
    G' = |G| X / |X|

c is the one from before the step. With this step's squares in it, the rare large gradient of a token in the head would be
cut and its frequent small ones not, which biases their mean.

`plain.whiten_step` is the same in a few lines of readable JAX.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from _scape_common.arrays.resize import tile_worker_axis
from _scape_common.arrays.trees import named_leaves
from _scape_common.checks import check_integer, check_number
from _scape_common.mesh.axis import AxisName, varying_like
from _scape_common.typing import Params, Scalar
from scape_jax._compat import warn
from scape_jax._core.chain import Optimizer
from scape_jax._core.exchange import Role
from scape_jax._core.layout import goes_by_name, warn_if_dense_by_name
from scape_jax._core.matrices import Matrices, leaf_matrices
from scape_jax._core.state_layout import check_local_state, match_leaves
from scape_jax._optax.preprocessor import make_preprocessor
from scape_jax._whiten.gram import gram
from scape_jax._whiten.inverse_root import inverse_root

EVERY = 10
FIRST_STEPS = 4  # in which the factors change too fast to wait
COLUMN_DECAY, COLUMN_EPS = 0.99, 0.01
ROOT_DTYPE = jnp.bfloat16


class WhitenState(NamedTuple):
    """Holds the state of `whiten`, for one worker (local, where W is 1) or W workers (global).

    Each tree has None for a parameter that is not whitened, and else an array for its K matrices of n by m entries, n <= m.
    If a worker spans several devices, the matrices of their shards follow each other along K.

    Attributes:
      count: int32 (), steps taken.
      factor: F, float32 (W, K, n, n).
      root: P, bfloat16 (W, K, n, n).
      columns: c, float32 (W, K, m); None for an embedding.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    factor: Any
    root: Any
    columns: Any

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        # Worker i continues as worker i mod W. Keeping the mean by a shift, as residuals do, could make a factor indefinite.
        buffers = {name: getattr(self, name) for name in ("factor", "root", "columns")}
        return self._replace(**jax.tree.map(lambda x: tile_worker_axis(x, num_workers), buffers))

    def _convert(self, like: Any) -> Any:
        def identities(shape: tuple[int, ...], dtype: Any) -> np.ndarray:
            return np.broadcast_to(np.eye(shape[-1], dtype=dtype), shape)

        return match_leaves(match_leaves(self, like, ("factor", "columns")), like, ("root",), identities)


WhitenState.per_worker = WhitenState.per_device = ("factor", "root", "columns")  # type: ignore[attr-defined]
WhitenState.role = Role.PREPROCESSOR  # type: ignore[attr-defined]


def whiten(
    *, decay: float = 0.95, eps: float = 1e-3, every: int | None = None, axis_name: AxisName = None
) -> Optimizer:
    r"""Whitens each worker's local gradients before `onebit` or `scape` compresses them. It does not communicate.

    Each matrix G, with its shorter side first, becomes

    .. math::
      G' \propto (F + \epsilon\,\bar\lambda I)^{-1/2}\, G\, \mathrm{diag}(c / \bar c + 0.01)^{-1/2}

    with the norm of G, so that clipping acts as before. F is an EMA of this worker's G G^T, and c one of the squares
    of G's columns. Rows and columns without a gradient stay zero, and a matrix that is not finite passes unchanged.

    The workers must draw from the same data. If each has another kind of text, their factors differ and bias the mean.

    The last two axes of a parameter are the matrix, so layers may be stacked, and the kernels of Flax's attention are read
    as (inputs, heads * size). Other arrays with heads or layers among these axes pass unchanged, with a warning. So do
    vectors, norm scales and biases, without one; use optax.masked for others. Parameters with
    "embed", "wte" or "wpe" in their path get no c. If a worker spans several devices, each whitens its shard.

    State on each worker: 6 n^2 + 4 m bytes for a matrix of n by m entries, n <= m. That is about 2.5 bytes a parameter for a
    Llama. In a step that the optimizer skips, `make_train_step` keeps this state as it was. In your own step it still
    learns from the matrices that are finite.

    Args:
      decay: of F, in [0, 1).
      eps: added to F's eigenvalues, relative to their mean.
      every: steps between two inverse roots; 10 by default.
      axis_name: mesh axis (or axes) of the workers. None looks for that of the optimizer in the same optax.chain; if it is
        not found, `update` asks for it.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import jax.numpy as jnp, optax, scape_jax
      >>> tx = optax.chain(scape_jax.whiten(), scape_jax.onebit(1e-3))
      >>> params = {"w": jnp.ones((64, 128))}
      >>> updates, state = tx.update(params, tx.init(params), params)

    References:
      The factors are those of Shampoo, arXiv 1802.09568, and SOAP, arXiv 2409.11321, which take the mean gradient.
    """
    every = EVERY if every is None else every  # inject_hyperparams would trace a number that it finds there
    check_number("decay", decay, "in [0, 1)", lambda x: 0 <= x < 1, "0.95 is usual.")
    check_number("eps", eps, "a finite number >= 0", lambda x: 0 <= x < math.inf, "1e-3 is usual.")
    if not isinstance(every, jax.Array):
        check_integer("every", every, 1, f"{EVERY} is usual.")

    def update(updates, state, params=None, **extra_args):
        state = check_local_state(state, _init, updates, extra_args.get("parts"))
        grads, treedef = jax.tree.flatten(updates)
        count = optax.safe_increment(state.count)
        refresh = (count <= FIRST_STEPS) | (count % every == 0)
        # Only matrices have statistics. These come in the order of the parameters, whatever boxes Flax has put around them.
        factors, roots, columns = (
            iter(jax.tree.leaves(x)) for x in (state.factor, state.root, state.columns)
        )
        new: dict[str, list[jax.Array]] = {"factor": [], "root": [], "columns": []}
        for i, kind in enumerate(leaf_matrices(updates)):
            if kind is None:  # no matrix, and so no state
                continue
            # [0] drops the worker axis. An embedding has no column statistics.
            factor, root = next(factors)[0], next(roots)[0]
            column_squares = None if kind.is_embedding else next(columns)[0]
            # A leaf whose last two axes may not be its matrix passes unchanged. It has statistics since stored states do.
            if not kind.is_unclear:
                stack = grads[i].reshape(kind.count, kind.rows, kind.columns).astype(jnp.float32)
                whitened, factor, root, column_squares = _whiten_stack(
                    stack, refresh, decay, eps, factor, root, column_squares
                )
                grads[i] = whitened.reshape(grads[i].shape).astype(grads[i].dtype)
            new["factor"].append(factor[None])
            new["root"].append(root[None])
            if column_squares is not None:
                new["columns"].append(column_squares[None])
        fields = {name: jax.tree.structure(getattr(state, name)).unflatten(x) for name, x in new.items()}
        return treedef.unflatten(grads), WhitenState(count=count, **fields)

    return make_preprocessor(optax.GradientTransformationExtraArgs(_init, update), axis_name, "whiten")


def _init(params: Params) -> WhitenState:
    if goes_by_name(params):
        warn_if_dense_by_name("whiten", params)
    pairs = zip(named_leaves(params), leaf_matrices(params), strict=True)
    if unclear := [name for (name, _), kind in pairs if kind and kind.is_unclear]:
        warn(
            f"whiten leaves {len(unclear)} parameter(s) as they are, such as {unclear[0]!r}, since their last two axes do "
            "not look like the matrix. To have them whitened, store layers and windows first and heads merged, as (layers, "
            "inputs, heads * size). To silence this warning, leave them out by optax.masked."
        )

    def map_matrices(make: Any) -> Any:
        return jax.tree.structure(params).unflatten([kind and make(kind) for kind in leaf_matrices(params)])

    def square_stack(kind: Matrices, entries: jax.Array) -> jax.Array:
        return jnp.broadcast_to(entries, (1, kind.count, kind.short, kind.short))

    return WhitenState(
        count=jnp.zeros((), jnp.int32),
        factor=map_matrices(lambda kind: square_stack(kind, jnp.zeros((), jnp.float32))),
        root=map_matrices(lambda kind: square_stack(kind, jnp.eye(kind.short, dtype=ROOT_DTYPE))),
        columns=map_matrices(
            lambda kind: None if kind.is_embedding else jnp.zeros((1, kind.count, kind.long), jnp.float32)
        ),
    )


@jax.jit  # layers that are not stacked are traced once
def _whiten_stack(
    g: jax.Array,
    refresh: jax.Array,
    decay: Scalar,
    eps: Scalar,
    factor: jax.Array,
    root: jax.Array,
    columns: jax.Array | None,
) -> tuple[jax.Array, jax.Array, jax.Array, jax.Array | None]:
    """Whitens a stack of matrices, and returns them with the new factor, inverse root and column statistics.

    It scales the small factors, so that the gradient is never copied.
    """
    short_axis = 2 if g.shape[1] > g.shape[2] else 1  # of a square matrix by Flax, the side of its inputs
    products, squares = gram(g)
    squared_norm = squares.sum(1)[:, None, None]
    usable = (squared_norm > 0) & jnp.isfinite(squared_norm)
    factor = jnp.where(usable, decay * factor + products / squared_norm, factor).astype(jnp.float32)
    old_root = varying_like(root, factor)
    root = lax.cond(refresh, lambda: inverse_root(factor, eps).astype(ROOT_DTYPE), lambda: old_root)
    # `onebit` moves only what has a gradient, and the root would spread the other rows into those without.
    has_gradient = jnp.diagonal(products, axis1=1, axis2=2)[:, :, None] > 0
    scaled = jnp.where(has_gradient, root.astype(jnp.float32) * lax.rsqrt(squared_norm), 0.0)
    whitened = scaled @ g if short_axis == 1 else g @ scaled.mT
    if columns is not None:
        mean = columns.mean(1, keepdims=True)
        relative = jnp.where(mean > 0, columns / mean, 1.0)
        whitened *= jnp.expand_dims(lax.rsqrt(relative + COLUMN_EPS), short_axis)
        columns = jnp.where(usable[:, 0], COLUMN_DECAY * columns + squares / squared_norm[:, 0], columns)
    # The result gets the gradient's own norm back.
    norm = jnp.linalg.norm(whitened, axis=(1, 2), keepdims=True)
    rescaled = jnp.where(usable & (norm > 0), whitened * (jnp.sqrt(squared_norm) / norm), g)
    return rescaled, factor, root, columns
