"""Refuses the optax chains around an exchange that are known to train wrongly, by trying their other links."""

import concurrent.futures
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from _scape_common.adapters.flatten import find_nodes
from _scape_common.typing import Grads, OptState, PyTree
from scape_jax import _compat
from scape_jax._core.exchange import communicating_states, is_preprocessor_state
from scape_jax._optax.diagnostics import CHAIN_ORDER_ADVICE
from scape_jax._optax.gradient_flow import GradientFlow
from scape_jax._optax.per_worker_gradient import is_per_worker_gradient

Link = tuple[Any, OptState]  # a transformation's update, and its state


class _Chain(NamedTuple):
    """Holds the links of a running chain that come before and after the running one, and the chain's arguments."""

    before: list[Link]
    after: list[Link]
    variables: dict[str, Any]


def _running_chains() -> Iterator[_Chain]:
    for chain in _compat.running_chains("update_fn"):
        names = [name for name, _ in chain.get("transforms", ())]
        updates = chain.get("update_fns") or [tx.update for _, tx in chain.get("transforms", ())]
        states = [chain["state"][name] for name in names] if names else chain.get("state", ())
        links = list(zip(updates, states, strict=False))
        # The chain's `new_state` has an entry for each link that has run, so its length is the index of this one.
        if "new_state" in chain:
            yield _Chain(links[: len(chain["new_state"])], links[len(chain["new_state"]) + 1 :], chain)


def check_linear_before() -> None:
    """Raises ValueError if a link before the exchange does to one worker's gradient what does not commute with the mean."""
    for chain in _running_chains():
        if communicating_states([state for _, state in chain.before]):
            return
        for position, (update, state) in enumerate(chain.before, 1):
            if not find_nodes(state, is_preprocessor_state) and not _is_linear(
                update, state, chain.variables
            ):
                raise ValueError(
                    f"link {position} of an optax.chain comes before the exchange, and so acts on one worker's gradient and "
                    f"not on the mean, which exists only afterwards. {CHAIN_ORDER_ADVICE} scape and onebit skip steps that "
                    "are not finite themselves, and take the limit of clip_by_global_norm as clip_norm=."
                )


def _is_linear(update: Any, state: OptState, variables: dict[str, Any]) -> bool:
    """Returns whether a transformation is elementwise and affine. One that cannot be traced by itself is trusted."""
    grads, params, extra = variables["updates"], variables.get("params"), variables.get("extra_args", {})
    try:
        jaxpr = jax.make_jaxpr(lambda grads: update(grads, state, params, **extra)[0])(grads)
    except Exception:
        return True
    flow = GradientFlow(
        set(jaxpr.invars), bool(find_nodes(grads, is_per_worker_gradient)), {}, is_quantized=False
    )
    for eqn in jaxpr.eqns:
        flow.visit(eqn, eqn)
    return not (flow.misuses or flow.finite_checks)


def check_not_reversed(grads: Grads) -> None:
    """Raises ValueError if the rest of a chain reverses the updates of a whole optimizer, as any second optimizer does."""
    for chain in (chain for chain in _running_chains() if chain.after):
        # A thread of its own is outside the caller's trace and mesh.
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            probe = thread.submit(_reverses, chain.after, grads)
        # Links that cannot run on a miniature, such as those with collectives, are trusted.
        if probe.exception() is None and probe.result():
            raise ValueError(
                "the transformations after this optimizer in optax.chain reverse its updates, so the loss would rise. It "
                "is a whole optimizer, with its own learning rate: leave out the second optimizer. To keep that one "
                "instead, chain scape_jax.compress(axis_name) before it."
            )


def _reverses(links: list[Link], grads: Grads) -> bool:
    """Returns whether these transformations turn positive updates into negative ones, on a miniature of each array."""

    def miniature(tree: PyTree, value: float) -> Any:
        def shrink(x: Any) -> np.ndarray:
            is_count = jnp.issubdtype(jnp.result_type(x), jnp.integer)  # a warm-up begins at a rate of 0
            return np.full(
                np.minimum(np.shape(x), 2).astype(int), 1 if is_count else value, jnp.result_type(x)
            )

        return jax.tree.map(shrink, tree)

    def run(updates: Grads, states: list[OptState]) -> jax.Array:
        params = optax.tree.zeros_like(updates)
        for (update, _), state in zip(links, states, strict=True):
            updates, _ = update(updates, state, params)
        return jnp.stack([x.min() for x in jax.tree.leaves(updates)]).min() < 0

    grads_like = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, jnp.float32), grads, is_leaf=is_per_worker_gradient
    )
    arguments = miniature(grads_like, 1.0), miniature([state for _, state in links], 0.5)
    traced = jax.jit(run).trace(*arguments)
    # A user's callbacks must not see these numbers.
    return not traced.jaxpr.effects and bool(traced.lower().compile()(*arguments))
