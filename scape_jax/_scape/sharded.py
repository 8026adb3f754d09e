"""Shards SCAPE's master weights over the workers (arXiv 2607.01678, Algorithm 2).

Owners hold the float32 parameters phi of their rows, and every worker has a working copy of all parameters. Each rule steps
them by itself, in `backend_sharded.py` and `compensated/masters.py`.

    phi <- phi - eta u_t / s             all-gather, in the type of the working copy

Weight decay shrinks all entries alike, so it is one scalar: theta = s phi with s <- s (1 - eta lam). Entries off the mask
need no touch, and no decay is lost to the rounding of bfloat16. `decay_factor.py` keeps s within 0.4 % of 1, so the working
copy can serve as the model. Where a user changes that copy, the master weights follow it.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.typing import Grads, OptState, Params, PyTreeDef
from scape_jax._core import collectives
from scape_jax._core.chain import MasterWeightFns, Optimizer
from scape_jax._core.checks import has_weight_decay
from scape_jax._core.exchange import communicating_states
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._scape.decay_factor import fold_scale, follow_copy
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.output import OutputSpec
from scape_jax._scape.state import ShardedScapeState, init


def _own_state(opt_state: OptState) -> ShardedScapeState:
    """Returns the state with the master weights, however optax has nested it."""
    return next(x for x in communicating_states(opt_state) if "master" in x._fields)


def _fold_decay(
    params: Params, state: ShardedScapeState, is_scaled: list[bool]
) -> tuple[Params, ShardedScapeState]:
    """Applies `fold_scale` to the working copy and the master weights of the leaves that are stored as s phi."""
    copies, treedef = jax.tree.flatten(params)
    masters = treedef.flatten_up_to(state.master)
    scaled = {i: (copies[i], masters[i]) for i in range(len(copies)) if is_scaled[i]}
    scale, folded = fold_scale(state.scale, scaled)
    for i, pair in folded.items():
        copies[i], masters[i] = pair
    return treedef.unflatten(copies), state._replace(scale=scale, master=treedef.unflatten(masters))


def make_sharded_optimizer(
    opts: ScapeOptions,
    rates: Callable[[Any, Any], tuple[Any, Any]],
    decays: Callable[[Any], list[bool]],
    take_step: Callable[..., tuple[Any, Any]],
) -> Optimizer:
    """Builds SCAPE with sharded master weights. `rates` returns (eta, per-leaf decay), and `decays` the decay's mask."""

    @functools.lru_cache(maxsize=8)
    def sparse_leaves(treedef: PyTreeDef, shapes: tuple[Any, ...]) -> list[bool]:
        like = treedef.unflatten([jax.ShapeDtypeStruct(s, jnp.float32) for s in shapes])
        return [layout.sparse for layout in opts.layouts(like, num_workers=1)[0]]

    def is_sparse(params: Params) -> list[bool]:
        leaves, treedef = jax.tree.flatten(params)
        return sparse_leaves(treedef, tuple(x.shape for x in leaves))

    def is_scaled(params: Params) -> list[bool]:
        """Returns for each leaf whether it is stored as s phi, also without weight decay: the state may have had some."""
        return [all(x) for x in zip(is_sparse(params), decays(params), strict=True)]

    def copy(params: Params) -> Any:
        """Returns the working copy, in which the sparse leaves have `copy_dtype`."""
        leaves, treedef = jax.tree.flatten(params)
        dtypes = [opts.copy_dtype if s else x.dtype for x, s in zip(leaves, is_sparse(params), strict=True)]
        return treedef.unflatten(
            [x if x.dtype == d else x.astype(d) for x, d in zip(leaves, dtypes, strict=True)]
        )

    def weights(params: Params, state: OptState) -> Any:
        """Returns the weights that the loss sees: the working copy times the accumulated weight decay."""
        scale = _own_state(state).scale

        def for_loss(x: jax.Array, scaled: bool) -> jax.Array:
            theta = scale * x.astype(jnp.float32) if scaled else x.astype(jnp.float32)
            # Gradients have their parameter's dtype. An embedding's row occurs many times in a batch, which bfloat16 cannot
            # accumulate. Stacked layers occur once, and in float32 would need a copy of twice the size.
            return theta if x.ndim < 3 else theta.astype(x.dtype)

        leaves, treedef = jax.tree.flatten(params)
        return treedef.unflatten([for_loss(*x) for x in zip(leaves, is_scaled(params), strict=True)])

    def gather(params: Params, state: OptState) -> Any:
        """All-gathers the master weights, and returns the model in full precision."""
        state = _own_state(state)

        def gather_leaf(x: jax.Array, master: jax.Array | None, scaled: bool) -> jax.Array:
            if master is None:
                return x
            phi = collectives.all_gather(master[0], opts.axis_name).reshape(-1)[: x.size].reshape(x.shape)
            return (state.scale if scaled else 1.0) * follow_copy(phi, x, state.scale)

        leaves, treedef = jax.tree.flatten(params)
        masters = treedef.flatten_up_to(state.master)
        return treedef.unflatten(
            [gather_leaf(*x) for x in zip(leaves, masters, is_scaled(params), strict=True)]
        )

    def apply(updates: Grads, state: ShardedScapeState, params: Params, **extra_args: Any) -> tuple[Any, Any]:
        """Returns the new working copy and state, from the local gradients with respect to `weights(params, state)`."""
        eta, lam = rates(params, state)
        theta = jax.tree.structure(updates).flatten_up_to(params)

        def update_dense(i: int, kept: LeafMask, u: jax.Array, ok: jax.Array) -> jax.Array:
            x = theta[i].astype(jnp.float32)
            change = u if lam is None else u + lam[i] * x
            return jnp.where(ok, x - eta * change, x).astype(theta[i].dtype)

        scaled = is_scaled(params)
        dtypes = [x.dtype for x in theta]
        emit = OutputSpec(
            update_dense,
            update=False,
            dtypes=dtypes,
            eta=eta,
            lam=lam,
            theta=theta,
            scaled=scaled,
            old_scale=state.scale,
        )
        nonzero_decays = [x for x in lam or () if has_weight_decay(x)]  # all have one value
        scale = state.scale * (1 - eta * nonzero_decays[0]) if nonzero_decays else state.scale
        new, state = take_step(opts, emit, updates, state, extra_args, scale)
        return _fold_decay(new, state, scaled)

    def update(*_: Any, **__: Any) -> Any:
        raise ValueError(
            "scape(..., sharded=True) changes a working copy of the parameters, which no optax update can do. Give it "
            "to scape_jax.make_train_step, by itself or last in an optax.chain, or call its apply(grads, state, params)."
        )

    optimizer = Optimizer(functools.partial(init, opts), update)
    return optimizer.with_fields(apply=apply, sharded=MasterWeightFns(copy, weights, gather))
