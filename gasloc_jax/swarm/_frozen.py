"""Checksums a member's frozen weights, which are never sent but must be those of the other members.

An untrained array is frozen if the local step returns it unchanged. Statistics and RNG state never count.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, Var

from _scape_common.adapters.flatten import is_nnx_variable, nnx
from _scape_common.adapters.model_state import is_key, is_raw_key
from _scape_common.arrays.digest import digest
from _scape_common.arrays.trees import drop_leading_axis, named_leaves
from _scape_common.typing import Batch, Params
from gasloc_jax._round.local_step import InnerState, LocalStep

_RESHAPES = ("broadcast_in_dim", "reshape", "slice", "squeeze")  # which drop and add the axis of the devices


def candidate_weights(inner: Any) -> list[jax.Array]:
    """Returns the untrained arrays of an inner state's model, without known statistics, keys and counters."""
    if not isinstance(inner, InnerState):
        return []
    is_state = lambda x: is_nnx_variable(x) and isinstance(x, nnx().BatchStat | nnx().RngState)  # noqa: E731
    rest = jax.tree.map(lambda x: None if is_state(x) else x, inner.rest, is_leaf=is_state)
    return [x for name, x in named_leaves(rest) if not is_key(x) and "batch_stats" not in name.split("/")]


def frozen_checksums(
    local_step: LocalStep, params: Params, inner: InnerState, batches: Batch
) -> list[jax.Array]:
    """Returns a uint32 (1,) checksum of each frozen weight in `inner`. The step is traced to find them, not run."""
    params, inner, batch = drop_leading_axis((params, inner, drop_leading_axis(batches)))

    def before_and_after(inner: InnerState) -> list[jax.Array]:
        return candidate_weights(inner) + candidate_weights(local_step.step(params, inner, batch)[1])

    jaxpr, weights = jax.make_jaxpr(before_and_after)(inner), candidate_weights(inner)
    sources = _source_inputs(jaxpr)
    before, after = sources[: len(weights)], sources[len(weights) :]
    frozen = [x[0] for x, old, new in zip(weights, before, after, strict=True) if new == old]
    # A scalar may be a member's seed or counter.
    return [_checksum(x)[None] for x in frozen if x.ndim and not is_raw_key(x)]


def _source_inputs(jaxpr: Jaxpr) -> list[int | None]:
    """Returns for each output the index of the input that it merely reshapes, or None if it is computed."""
    sources: dict[Any, int | None] = {x: i for i, x in enumerate(jaxpr.invars)}
    source_of = lambda x: sources.get(x) if isinstance(x, Var) else None  # noqa: E731
    for eqn in jaxpr.eqns:
        if eqn.primitive.name in _RESHAPES:
            sources[eqn.outvars[0]] = source_of(eqn.invars[0])
        elif eqn.primitive.name == "jit":
            for x, i in zip(eqn.outvars, _source_inputs(eqn.params["jaxpr"]), strict=True):
                sources[x] = None if i is None else source_of(eqn.invars[i])
    return [source_of(x) for x in jaxpr.outvars]


def _checksum(x: jax.Array) -> jax.Array:
    """Checksums floats as bfloat16, since members choose their own precision."""
    return digest(
        x.real.astype(jnp.bfloat16) if jnp.issubdtype(x.dtype, jnp.inexact) else x.astype(jnp.int32)
    )
