"""A run's state for another number of workers, of which some join or leave between two rounds. The mean model stays.

That is what GASLoC's mixing preserves (arXiv 2606.11081). From W to W' workers, for parameters, anchors and residuals:

    W' > W    x^i stays for i <= W; new workers start at mean_i x
    W' < W    x^i + (mean of all W - mean of the first W') for i <= W': the drift of the leaving workers is merged

With drift="drop" the remaining workers keep their values, and the mean moves to theirs.

A new worker i takes the mean of the outer state, and the inner optimizer's state and counters of worker i mod W: a second
moment, or SCAPE's masks and residual, only make sense together and cannot be averaged.
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp

from _scape_common.adapters.model_state import is_key, per_worker_keys
from _scape_common.arrays.resize import resize_worker_axis
from gasloc_jax._round.worker_round import RoundState


def resized_state(state: RoundState, like: RoundState, drift: Literal["merge", "drop"]) -> RoundState:
    """`state` converted to the workers and shapes of `like`, which may hold ShapeDtypeStructs.

    drift: of the leaving workers.

    Raises:
      ValueError: the state stands between the halves of a round.
    """
    if state.arrival is not None or (state.anchor is not None and like.anchor is None):
        raise ValueError(
            "a state must be between two rounds, got one between their halves. Finish the round with the workers that began "
            "it, by its second half."
        )
    num_workers = like.round.shape[0]
    if drift == "drop" and num_workers < state.round.shape[0]:
        state = jax.tree.map(lambda x: x[:num_workers], state)
    merged = {
        name: jax.tree.map(lambda x: resize_worker_axis(x, num_workers), getattr(state, name))
        for name in ("params", "anchor")
    }
    copied = {
        name: jax.tree.map(lambda x: _copied(x, num_workers), getattr(state, name))
        for name in ("inner", "round", "steps", "skipped")
    }
    return RoundState(**merged, **copied, outer=_outer(state.outer, like.outer, num_workers), arrival=None)


def _copied(x: jax.Array, num_workers: int) -> jax.Array:
    """Worker i takes the values of worker i mod W, but draws random numbers of its own."""
    number = jnp.arange(num_workers)
    values = x[number % x.shape[0]]
    return (
        jax.vmap(per_worker_keys)(values, jnp.where(number < x.shape[0], 0, number)) if is_key(x) else values
    )


def _outer(state: Any, like: Any, num_workers: int) -> Any:
    """The outer state. Its residuals, the fields that a type names `per_worker`, also change their length."""
    has_residual = lambda x: bool(getattr(type(x), "per_worker", ()))  # noqa: E731

    def convert(node: Any, like: Any) -> Any:
        if not has_residual(node):
            joins = num_workers > node.shape[0] and jnp.issubdtype(node.dtype, jnp.floating)
            return resize_worker_axis(node, num_workers) if joins else _copied(node, num_workers)
        fields = {}
        for name, value in node._asdict().items():
            convert_field = _residual if name in type(node).per_worker else _outer
            fields[name] = convert_field(value, getattr(like, name), num_workers)
        return type(node)(**fields)

    return jax.tree.map(convert, state, like, is_leaf=has_residual)


def _residual(pieces: Any, like: Any, num_workers: int) -> Any:
    """What waits to be sent, (W, [F,] devices, entries) for each piece, which is padded differently for each W."""
    if pieces is None or like is None:  # a single worker sends nothing
        return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), like)

    def convert(x: jax.Array, like: Any) -> jax.Array:
        x, size = resize_worker_axis(x, num_workers), like.shape[-2] * like.shape[-1]
        entries = x.reshape(*x.shape[:-2], -1)[..., :size]
        padding = [(0, 0)] * (entries.ndim - 1) + [(0, size - entries.shape[-1])]
        return jnp.pad(entries, padding).reshape(like.shape)

    return jax.tree.map(convert, pieces, like)
