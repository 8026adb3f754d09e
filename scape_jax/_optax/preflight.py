"""Checks, before the first compilation, that all workers start from equal parameters and compute equal updates."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import Jaxpr
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.initial_params import check_initial_params, place_param
from _scape_common.arrays.trees import named_leaves
from _scape_common.jaxpr_interpreter import all_equations, named_axes
from _scape_common.mesh.axis import AxisName, axis_tuple, mark_varying, varying_axes
from _scape_common.mesh.replica import axes_in, is_spec
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.typing import OptState, Params, PyTree, Specs
from scape_jax._core.exchange import communicating_states, is_communicating_state
from scape_jax._optax.diagnostics import CHAIN_ORDER_ADVICE


def check_equal_on_workers(
    params: Params, mesh: Mesh, axis_name: AxisName = "data", specs: Specs = PartitionSpec()
) -> None:
    """Checks that all workers hold the same parameters, bit for bit. Communicates 4 bytes per leaf and worker.

    specs: how the parameters are sharded on the mesh.

    Raises:
      ValueError: names the first leaf that differs and the workers that differ from worker 0.
    """
    workers = axis_tuple(axis_name)
    inner = tuple(a for a in mesh.axis_names if a not in workers)
    specs = jax.tree.broadcast(specs, params, is_leaf=is_spec)
    params = jax.tree.map(lambda x, spec: place_param(x, NamedSharding(mesh, spec)), params, specs)
    check_initial_params(params, mesh, workers, specs, inner)


# States of optax wrappers that look at the gradients before the exchange, and why that fails.
_LOCAL_WRAPPERS: dict[type, str] = {
    optax.MultiStepsState: (
        "optax.MultiSteps, whose running sum differs between workers. Use make_train_step(accumulate=...)."
    ),
    optax.ApplyIfFiniteState: (
        "optax.apply_if_finite, which looks at each worker's local gradient: where workers disagree they wait for each "
        "other forever. Leave it out: non-finite steps are skipped on all workers (skip_nonfinite=True)."
    ),
}


def check_wrappers(state: OptState, mesh: Any, axis_name: AxisName) -> None:
    """Raises ValueError if an optax wrapper, such as MultiSteps, sees local gradients and would make replicas diverge."""
    if any(mesh.shape[a] > 1 for a in axis_tuple(axis_name)):
        for wrapper, trouble in _LOCAL_WRAPPERS.items():
            if _precedes_exchange(state, wrapper):
                raise ValueError(f"tx must do the same on all workers, got {trouble} {CHAIN_ORDER_ADVICE}")


def check_exchange(
    update: Callable[..., Any],
    params: Params,
    state: OptState,
    param_specs: Specs,
    specs: Specs,
    mesh: Mesh | AbstractMesh,
    axis_name: AxisName,
    frozen: Sequence[bool],
) -> None:
    """Checks that `update` turns local gradients into a replicated update, and keeps replicated state replicated.

    Nothing is run or compiled. shard_map's check_vma follows which values differ between workers; if a transformation
    cannot be traced under it, only the presence of a collective over the axis is checked.

    Args:
      update: the optimizer's update.
      params, state: ShapeDtypeStructs, the global ones.
      param_specs, specs: PartitionSpecs of the parameters, and of the state.
      mesh, axis_name: the workers.
      frozen: for each parameter whether `update` makes no use of its gradient.

    Raises:
      ValueError: names the update or the state field that would differ between workers.
    """
    axes = set(axis_tuple(axis_name))
    if all(mesh.shape[a] == 1 for a in axes):
        return
    differing: dict[str, list[str]] = {"updates": [], "state": []}

    def probe(params: Params, state: OptState) -> jax.Array:
        """Traces an update on gradients that vary between workers, and records in `differing` what else then does."""
        leaves, treedef = jax.tree.flatten(params)
        # Zeros that are made like the gradient of a frozen parameter get its type, but are equal on all workers.
        local = [
            x if is_frozen else mark_varying(x, axis_name)
            for x, is_frozen in zip(leaves, frozen, strict=True)
        ]
        grads = treedef.unflatten(local)
        updates, new_state = update(grads, state, params)
        differing["updates"] = undeclared_varying(updates, param_specs)
        differing["state"] = undeclared_varying(new_state, specs)
        return jnp.zeros(())

    def undeclared_varying(tree: PyTree, specs: Specs) -> list[str]:
        """Returns the names of leaves that vary between workers although their specs say that they are replicated."""
        leaves = zip(named_leaves(tree), jax.tree.leaves(specs, is_leaf=is_spec), strict=True)
        return [name for (name, x), spec in leaves if varying_axes(x) & axes - set(axes_in(spec))]

    def shard_map(fn: Callable, out_specs: Specs, check_vma: bool) -> Callable:
        return shard_map_any_mesh(fn, mesh, (param_specs, specs), out_specs, check_vma=check_vma)

    try:
        jax.eval_shape(shard_map(probe, PartitionSpec(), check_vma=True), params, state)
    except Exception:
        # A correct transformation can still be badly typed; without types, look for the collective alone.
        untyped = shard_map(lambda p, s: update(p, s, p), (param_specs, specs), check_vma=False)
        if not _reduces_over(jax.make_jaxpr(untyped)(params, state), axes):
            differing["updates"] = [name for name, _ in named_leaves(params)]
    if differing["updates"]:
        raise ValueError(
            f"tx must give all workers of axis {axis_name!r} the same update, but that of {differing['updates'][0]!r} "
            f"would differ between them. Build the optimizer with axis_name={axis_name!r}, as the step is; before "
            "a transformation that has no axis_name, chain scape_jax.all_reduce_gradients."
        )
    if differing["state"]:
        raise ValueError(
            f"the optimizer state must be equal on all workers of axis {axis_name!r}, but {differing['state'][0]!r} "
            "would differ between them. Chain stateful transformations after the exchange, not before it."
        )


def _precedes_exchange(state: OptState, kind: type) -> bool:
    """Returns whether an optax wrapper with this state type encloses a gradient exchange or comes before the first."""
    has_seen_exchange = False
    for node in jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, kind) or is_communicating_state(x)):
        if isinstance(node, kind) and (not has_seen_exchange or communicating_states(node)):
            return True
        has_seen_exchange |= is_communicating_state(node)
    return False


def _reduces_over(jaxpr: Jaxpr, axes: set[str]) -> bool:
    """Returns whether a jaxpr contains an all-reduce or an all-gather over one of the axes."""
    reductions = (
        eqn for eqn in all_equations(jaxpr) if eqn.primitive.name.startswith(("psum", "all_gather"))
    )
    return any(axes.intersection(named_axes(eqn)) for eqn in reductions)
