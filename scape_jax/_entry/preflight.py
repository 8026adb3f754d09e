"""Checks before the first step is compiled: equal parameters on all workers, and equal updates for them."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from pallas_kernels.workers._arrays.trees import named_leaves
from pallas_kernels.workers._mesh.mapped import mapped
from pallas_kernels.workers._mesh.replica import axes_in, is_spec
from pallas_kernels.workers._models.start import check_start, placed
from scape_jax._core.exchange import communicates, communicating_states
from scape_jax._core.worker_types import AxisName, axes_of, own_on_workers, varying_axes
from scape_jax._entry.slips import BEHIND


def check_equal_on_workers(
    params: Any, mesh: Mesh, axis_name: AxisName = "data", specs: Any = PartitionSpec()
) -> None:
    """Checks that all workers hold the same parameters, bit for bit. Communicates 4 bytes per leaf and worker.

    specs: how the parameters lie on the mesh.

    Raises:
      ValueError: names the first leaf that differs and the workers that differ from worker 0.
    """
    workers = axes_of(axis_name)
    inner = tuple(a for a in mesh.axis_names if a not in workers)
    specs = jax.tree.broadcast(specs, params, is_leaf=is_spec)
    params = jax.tree.map(lambda x, spec: placed(x, NamedSharding(mesh, spec)), params, specs)
    check_start(params, mesh, workers, specs, inner)


# States of optax wrappers that look at the gradients before the exchange, and why that fails.
_LOCAL_WRAPPERS: dict[type, str] = {
    optax.MultiStepsState: (
        "optax.MultiSteps, whose running sum differs between workers. Use make_train_step(accumulate=...)."
    ),
    optax.ApplyIfFiniteState: (
        "optax.apply_if_finite, which looks at each worker's own gradient: where workers disagree they wait for each "
        "other forever. Leave it out: non-finite steps are skipped on all workers (skip_nonfinite=True)."
    ),
}


def check_wrappers(state: Any, mesh: Any, axis_name: AxisName) -> None:
    """Raises ValueError if the state is that of a wrapper with which several workers would each go their own way."""
    if any(mesh.shape[a] > 1 for a in axes_of(axis_name)):
        for wrapper, trouble in _LOCAL_WRAPPERS.items():
            if _comes_too_early(state, wrapper):
                raise ValueError(f"tx must do the same on all workers, got {trouble} {BEHIND}")


def check_exchange(
    update: Callable[..., Any],
    params: Any,
    state: Any,
    param_specs: Any,
    specs: Any,
    mesh: Mesh | AbstractMesh,
    axis_name: AxisName,
    frozen: Sequence[bool],
) -> None:
    """Checks that `update` turns local gradients into one update for all workers, and one state where specs say so.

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
    axes = set(axes_of(axis_name))
    if all(mesh.shape[a] == 1 for a in axes):
        return
    differing: dict[str, list[str]] = {"updates": [], "state": []}

    def probe(params: Any, state: Any) -> jax.Array:
        leaves, treedef = jax.tree.flatten(params)
        # Zeros that are made like the gradient of a frozen parameter get its type, but are equal on all workers.
        own = [x if stays else own_on_workers(x, axis_name) for x, stays in zip(leaves, frozen, strict=True)]
        grads = treedef.unflatten(own)
        updates, new_state = update(grads, state, params)
        differing["updates"] = undeclared(updates, param_specs)
        differing["state"] = undeclared(new_state, specs)
        return jnp.zeros(())

    def undeclared(tree: Any, specs: Any) -> list[str]:
        """Names of leaves that differ between workers although their specs do not say so."""
        leaves = zip(named_leaves(tree), jax.tree.leaves(specs, is_leaf=is_spec), strict=True)
        return [name for (name, x), spec in leaves if varying_axes(x) & axes - set(axes_in(spec))]

    def on_each(fn: Callable, out_specs: Any, check_vma: bool) -> Callable:
        return mapped(fn, mesh, (param_specs, specs), out_specs, check_vma=check_vma)

    try:
        jax.eval_shape(on_each(probe, PartitionSpec(), True), params, state)
    except Exception:
        # A correct transformation can still be badly typed; without types, look for the collective alone.
        plain = on_each(lambda p, s: update(p, s, p), (param_specs, specs), False)
        if not _reduces_over(jax.make_jaxpr(plain)(params, state).jaxpr, axes):
            differing["updates"] = [name for name, _ in named_leaves(params)]
    if differing["updates"]:
        raise ValueError(
            f"tx must give all workers of axis {axis_name!r} the same update, but that of {differing['updates'][0]!r} "
            f"would be each worker's own. Build the optimizer with axis_name={axis_name!r}, as the step is; in front "
            "of a transformation that has no axis_name chain scape_jax.all_reduce_gradients."
        )
    if differing["state"]:
        raise ValueError(
            f"the optimizer state must be equal on all workers of axis {axis_name!r}, but {differing['state'][0]!r} "
            "would be each worker's own. Chain transformations that remember gradients behind the exchange, not before it."
        )


def _comes_too_early(state: Any, kind: type) -> bool:
    """Whether a wrapper of this kind stands around an exchange, or in front of all."""
    is_behind = False
    for node in jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, kind) or communicates(x)):
        if isinstance(node, kind) and (not is_behind or communicating_states(node)):
            return True
        is_behind |= communicates(node)
    return False


def _reduces_over(jaxpr: Any, axes: set[str]) -> bool:
    """Whether an all-reduce or an all-gather over one of the axes appears anywhere in a jaxpr."""
    for eqn in jaxpr.eqns:
        is_collective = eqn.primitive.name.startswith(("psum", "all_gather"))
        if is_collective and axes & set(axes_of(eqn.params.get("axes", eqn.params.get("axis_name")))):
            return True
        for value in eqn.params.values():
            for sub in value if isinstance(value, tuple | list) else (value,):
                inner = getattr(sub, "jaxpr", sub)
                if hasattr(inner, "eqns") and _reduces_over(inner, axes):
                    return True
    return False
