"""Converts a round's state to a different number of workers, preserving the mean model.

That is what GASLoC's mixing preserves (arXiv 2606.11081). From W to W' workers, for parameters, anchors and the outer state:

    W' > W    x^i stays for i <= W; new workers start at mean_i x
    W' < W    x^i + (mean of all W - mean of the first W') for i <= W': the progress of the leaving workers is merged

With drift="drop" the remaining workers keep their values, and the mean moves to theirs.

A new worker i takes the inner optimizer's state and counters of worker i mod W: a second moment, or SCAPE's masks and
residual, only make sense together and cannot be averaged.
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp

from _scape_common.adapters.model_state import is_key, per_worker_keys
from _scape_common.arrays.resize import resize_worker_axis, tile_worker_axis
from _scape_common.typing import OptState, PyTree
from gasloc_jax._round.worker_round import RoundState


def resize_round_state(state: RoundState, like: RoundState, drift: Literal["merge", "drop"]) -> RoundState:
    """Converts `state` to the number of workers and the shapes of `like`, which may hold ShapeDtypeStructs.

    `drift` says whether the progress of the leaving workers is merged or dropped.

    Raises:
      ValueError: the state stands between the halves of a round.
    """
    if state.arrival is not None or (state.anchor is not None and like.anchor is None):
        raise ValueError(
            "a state cannot be resized between the two halves of a round. Run the second half with the old workers first."
        )
    num_workers = like.round.shape[0]
    if drift == "drop" and num_workers < state.round.shape[0]:
        state = jax.tree.map(lambda x: x[:num_workers], state)
    params, anchor = jax.tree.map(lambda x: resize_worker_axis(x, num_workers), (state.params, state.anchor))
    per_worker = {name: getattr(state, name) for name in ("inner", "round", "steps", "skipped")}
    tiled = jax.tree.map(lambda x: _tile_workers(x, num_workers), per_worker)
    outer = _resize_outer_state(state.outer, like.outer, num_workers)
    return RoundState(params=params, anchor=anchor, outer=outer, arrival=None, **tiled)


def _tile_workers(x: jax.Array, num_workers: int) -> jax.Array:
    """Gives worker i the values of worker i mod W, with a new PRNG key if it is a new worker."""
    if not is_key(x):
        return tile_worker_axis(x, num_workers)
    # JAX cannot pad typed keys.
    key_data = tile_worker_axis(jax.random.key_data(x), num_workers)
    keys, number = jax.random.wrap_key_data(key_data, impl=jax.random.key_impl(x)), jnp.arange(num_workers)
    return jax.vmap(per_worker_keys)(keys, jnp.where(number < x.shape[0], 0, number))


def _resize_outer_state(state: OptState, like: PyTree, num_workers: int) -> Any:
    """Converts the outer optimizer's state to `num_workers`, including the length of its residuals."""
    has_residual = lambda x: bool(getattr(type(x), "per_worker", ()))  # noqa: E731

    def convert(node: PyTree, like: PyTree) -> Any:
        if not has_residual(node):
            is_float = jnp.issubdtype(node.dtype, jnp.floating)
            return resize_worker_axis(node, num_workers) if is_float else _tile_workers(node, num_workers)
        fields = {}
        for name, value in node._asdict().items():
            convert_field = _resize_residuals if name in type(node).per_worker else _resize_outer_state
            fields[name] = convert_field(value, getattr(like, name), num_workers)
        return type(node)(**fields)

    return jax.tree.map(convert, state, like, is_leaf=has_residual)


def _resize_residuals(buckets: Any, like: PyTree, num_workers: int) -> Any:
    """Converts the error feedback buffers (W, [F,] devices, entries), whose padding depends on W."""
    if buckets is None or like is None:  # a single worker sends nothing
        return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), like)

    def convert(x: jax.Array, like: PyTree) -> jax.Array:
        x, size = resize_worker_axis(x, num_workers), like.shape[-2] * like.shape[-1]
        entries = x.reshape(*x.shape[:-2], -1)[..., :size]
        padding = [(0, 0)] * (entries.ndim - 1) + [(0, size - entries.shape[-1])]
        return jnp.pad(entries, padding).reshape(like.shape)

    return jax.tree.map(convert, buckets, like)
