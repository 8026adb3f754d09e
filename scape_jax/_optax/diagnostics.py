"""Detects silent mistakes in a user-defined step, such as dense traffic, diverging replicas and vanishing updates."""

import math
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from _scape_common.arrays.trees import named_leaves
from _scape_common.mesh.axis import AxisName, is_simulated
from _scape_common.mesh.replica import axes_in
from _scape_common.typing import Grads, OptState, Params, Specs
from scape_jax import _compat
from scape_jax._compat import warn
from scape_jax._core.exchange import communicating_states
from scape_jax._optax.per_worker_gradient import is_averaged

EXCHANGE_FIRST_ADVICE = (
    "Take compress out of the chain, and call `grads, exchange_state = exchange.update(grads, exchange_state)` right after "
    "computing the gradients, with `exchange = scape_jax.compress(...)` and `exchange_state = exchange.init(params)`."
)


def conversion_advice(axis_name: AxisName) -> str:
    return (
        f"Under `with jax.set_mesh(mesh):` build the optimizer with axis_name={axis_name!r}, and take the gradients by "
        f"`loss, grads = scape_jax.value_and_grad(loss_fn, axis_name={axis_name!r})(params, batch)`."
    )


def pmap_advice(axis_name: AxisName) -> str:
    return (
        f"With pmap, give the optimizer and pmap the same axis_name, leave out the pmean of the gradients, and make the "
        f"state inside it: `jax.pmap(tx.init, axis_name={axis_name!r})(replicated_params)`."
    )


def missing_mesh_error(axis_name: AxisName) -> ValueError:
    """Returns the error for an axis that neither a mesh nor a surrounding map defines."""
    mesh = jax.sharding.get_abstract_mesh()
    found = "which is not bound here" + ("" if mesh.empty else f"; the mesh has {mesh.axis_names}")
    return ValueError(
        f"axis_name must name an axis of the mesh, got {axis_name!r}, {found}. Make the optimizer's state and take the "
        f"steps under `with jax.set_mesh(jax.sharding.Mesh(jax.devices(), ({axis_name!r},))):`, also on one device, or "
        f"use scape_jax.make_train_step. {pmap_advice(axis_name)}"
    )


def warn_already_summed(axis_name: AxisName) -> None:
    warn(
        "the optimizer got gradients that are already summed over the devices, so the step sends all of them as AdamW's "
        f"would, and compressing them saves nothing. {conversion_advice(axis_name)}"
    )


def warn_if_multi_device(grads: Grads) -> Any:
    """Tags the gradients of an optimizer without an axis, so that lowering warns if they span several devices."""
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.manual_axes:
        # In a shard_map, workers may deliberately take local steps, as between GASLoC's exchanges.
        if mesh.size > 1 and _compat.is_in_pmap():
            warn(
                "an optimizer without axis_name under pmap saves no bytes if the gradients are averaged before it, and "
                f"lets the replicas drift apart if they are not. {pmap_advice(mesh.manual_axes[0])}"
            )
        return grads
    leaves, treedef = jax.tree.flatten(grads)
    if not leaves or not isinstance(leaves[0], jax.Array):
        return grads
    return treedef.unflatten([_device_check_p.bind(leaves[0]), *leaves[1:]])


def _device_check_impl(x: jax.Array) -> jax.Array:
    if x.sharding.num_devices > 1:
        warn_already_summed("data")
    return x


def _lower_device_check(ctx: Any, x: Any) -> list[Any]:
    if _compat.program_devices(ctx) > 1:
        warn_already_summed("data")
    return [x]


_device_check_p = Primitive("on_one_device")
_device_check_p.def_impl(_device_check_impl)
_device_check_p.def_abstract_eval(lambda x: x)
mlir.register_lowering(_device_check_p, _lower_device_check)
batching.defvectorized(_device_check_p)
ad.deflinear2(_device_check_p, lambda cotangent, x: [cotangent])


def refuse_if_state_replicated(state: OptState, workers: tuple[str, ...], specs: Specs) -> Any:
    """Tags the optimizer state, so that lowering fails if the jit's out_shardings replicate its per-worker buffers."""
    leaves, treedef = jax.tree.flatten(state)
    per_worker = [i for i, spec in enumerate(jax.tree.leaves(specs)) if set(axes_in(spec)) & set(workers)]
    # Inside another shard_map, such as that of `with_gossip`, the state is not yet what the jit returns.
    if per_worker and not jax.sharding.get_abstract_mesh().manual_axes:
        largest = max(per_worker, key=lambda i: leaves[i].nbytes)
        leaves[largest] = _state_check_p.bind(leaves[largest], axis=workers[0], inside=0)
    return treedef.unflatten(leaves)


def refuse_if_state_unmapped(state: OptState, workers: tuple[str, ...]) -> Any:
    """Tags the optimizer state, so that lowering fails if pmap or shard_map returns per-worker buffers as replicated."""
    states = communicating_states(state)
    per_worker = [getattr(x, name) for x in states for name in getattr(x, "per_worker", ())]
    largest = max(jax.tree.leaves(per_worker), key=lambda x: x.nbytes, default=None)
    if largest is None or not workers or is_simulated(workers) or jax.lax.axis_size(workers) == 1:
        return state
    tagged = _state_check_p.bind(largest, axis=workers[0], inside=jax.lax.axis_size(workers))
    return jax.tree.map(lambda x: tagged if x is largest else x, state)


def _has_buffers_of_all(results: list[Any], local_shape: list[int], num_workers: int) -> bool:
    """Returns whether one of a program's results could hold all workers' buffers, perhaps of several islands."""
    shapes = [getattr(result_type, "shape", []) for result_type, _ in results]
    candidates = [shape for shape in shapes if len(local_shape) == 1 or shape[-1:] == local_shape[-1:]]
    size_of_all = max(1, num_workers * math.prod(local_shape))
    return any(math.prod(shape) % size_of_all == 0 for shape in candidates)


def _lower_state_check(ctx: Any, x: Any, *, axis: str, inside: int) -> list[Any]:
    """Lowers to the identity, and raises ValueError if the program returns the per-worker buffer `x` as replicated.

    `inside` is the number of workers if `x` is one worker's shard, as under `pmap`, and 0 if it is the global array.
    """
    results = _compat.program_results(ctx)
    # Another result may have the state's shape by chance.
    shardings = [sharding for result_type, sharding in results if result_type == x.type]
    if inside and shardings and not _has_buffers_of_all(results, x.type.shape, inside):
        raise ValueError(
            "the optimizer's state is returned as if it were the same on all replicas, by out_axes=None or an empty spec, "
            "but each has its own buffers. A checkpoint would hold only those of the first, and a resumed run would differ. "
            "Give the state in_axes=0 and out_axes=0 in pmap, also in its init, or scape_jax.state_specs in shard_map."
        )
    # "?" leaves a dimension's sharding to XLA.
    may_be_split = any("?" in sharding or f'"{axis}"' in sharding for sharding in shardings)
    if not inside and shardings and not may_be_split:
        raise ValueError(
            f"the step's out_shardings replicate the optimizer's state over {axis!r}, so each step gathers every worker's "
            "local buffers, more than dense training sends. Leave the state's shardings out, or take them from "
            f"jax.tree.map(lambda spec: NamedSharding(mesh, spec), scape_jax.state_specs(opt_state, {axis!r})), which also "
            f"works on the result of jax.eval_shape. Linen's logical rules need the entry ({axis!r}, {axis!r})."
        )
    return [x]


_state_check_p = Primitive("on_each_worker")
_state_check_p.def_impl(lambda x, **_: x)
_state_check_p.def_abstract_eval(lambda x, **_: x)
mlir.register_lowering(_state_check_p, _lower_state_check)
batching.defvectorized(_state_check_p)
ad.deflinear2(_state_check_p, lambda cotangent, x, **_: [cotangent])


def check_not_averaged(grads: Grads, axes: tuple[str, ...]) -> None:
    """Warns if the gradients were already averaged by a `pmean`, which is not detectable in whitened leaves."""
    if jax.lax.axis_size(axes) > 1 and any(is_averaged(x, axes) for x in jax.tree.leaves(grads)):
        warn(
            f"the gradients were averaged over axis_name={axes[0]!r} before the optimizer, which sends all of them, so "
            "compressing them saves nothing. Leave out their pmean: the optimizer averages them itself. If other "
            "lines of the step read the mean, call the update of scape_jax.compress where the pmean stood."
        )


CHAIN_ORDER_ADVICE = (
    "With scape_jax.compress, put it after that: optax.chain(scape_jax.compress(...), your_whole_chain)."
)

_WRAPPERS = {
    "MultiSteps": (
        "optax.MultiSteps, which exchanges in every micro-step and cannot hold a per-worker sum. Leave it out, "
        "and give the whole batch to scape_jax.value_and_grad(..., accumulate=k)."
    ),
    "flatten": "optax.flatten, which would join the gradients of all workers. Leave it out.",
    "apply_if_finite": (
        "optax.apply_if_finite, which cannot take per-worker gradients. Leave it out: the optimizer skips such steps "
        "on all workers by itself (skip_nonfinite=True)."
    ),
}


def check_wrappers() -> None:
    """Raises ValueError if it is called from within an unsupported optax wrapper."""
    for caller in _compat.optax_callers():
        if (name := caller.partition(".")[0]) in _WRAPPERS:
            raise ValueError(f"the optimizer must not be wrapped in {_WRAPPERS[name]} {CHAIN_ORDER_ADVICE}")


def check_state_may_grow(old: OptState, new: OptState) -> OptState:
    """Returns the new state. Raises ValueError if a conversion has added arrays that an `nnx.Optimizer` cannot take."""
    if len(jax.tree.leaves(new)) > len(jax.tree.leaves(old)) and _compat.is_in_nnx_optimizer():
        raise ValueError(
            "these settings need further arrays in the optimizer's state, as after a change from density 1 or with a new "
            "skip_spike, and an nnx.Optimizer cannot add them. Make a new nnx.Optimizer, whose moments and step restart."
        )
    return new


def warn_if_unsharding(params: Params, specs: Specs) -> None:
    """Warns if `make_train_step` is about to replicate a parameter that the user has sharded."""
    for (name, x), spec in zip(named_leaves(params), jax.tree.leaves(specs), strict=True):
        sharding = None if isinstance(x, jax.core.Tracer) else getattr(x, "sharding", None)
        if sharding is not None and not sharding.is_fully_replicated and not axes_in(spec):
            warn(
                f"{name!r} is sharded by {getattr(sharding, 'spec', sharding)}, but the step replicates it on each device. "
                "To keep it sharded pass param_specs=, over axes of the mesh other than the workers'."
            )
            return


_TYPICAL_LEARNING_RATE = 1e-3
_SCALE = re.compile(r"(^|/)scale$|norm(?!.*bias)", re.IGNORECASE)


def _peak_rate(learning_rate: Any) -> float:
    """Returns the largest step of a number or a schedule, or a typical one if it cannot be known."""
    with jax.ensure_compile_time_eval():
        if callable(learning_rate):
            # The schedule's peak is estimated from steps that are spaced logarithmically up to 10 million.
            counts = np.unique(np.geomspace(1, 1e7, 64).astype(np.int32)) - 1
            learning_rate = jnp.max(jax.vmap(learning_rate)(counts))
    is_known = learning_rate is not None and not isinstance(learning_rate, jax.core.Tracer)
    return float(np.asarray(learning_rate).max()) if is_known else _TYPICAL_LEARNING_RATE


def _typical_magnitude(name: str, x: Any) -> float:
    """Returns the median magnitude of a parameter's first entries. A traced one counts only if it is a norm's scale."""
    if isinstance(x, jax.core.Tracer | jax.ShapeDtypeStruct):
        return 1.0 if _SCALE.search(name) else 0.0
    sample = np.asarray(x.addressable_data(0) if isinstance(x, jax.Array) else x).reshape(-1)[:4096]
    return float(np.median(np.abs(sample.astype(np.float32)))) if sample.size else 0.0


def warn_if_updates_underflow(params: Params, learning_rate: optax.ScalarOrSchedule) -> None:
    """Warns about 16-bit parameters whose updates would be lost because they are below half an ulp.

    learning_rate: the size of a step, a number or a schedule; anything else if it is not known.
    """
    half_dtypes = (jnp.bfloat16, jnp.float16)
    half_precision = [(name, x) for name, x in named_leaves(params) if jnp.result_type(x) in half_dtypes]
    if not half_precision:
        return
    rate = _peak_rate(learning_rate)
    for name, x in half_precision:
        typical_value = _typical_magnitude(name, x)
        # Half an ulp of a value is at least eps / 4 times that value.
        if 0 < rate < typical_value * float(jnp.finfo(x.dtype).eps) / 4:
            warn(
                f"{name!r} is stored in {x.dtype}, in which steps of {rate:g} are lost in the rounding of values near "
                f"{typical_value:g}, so it would not learn. Keep the parameters in float32, and cast them in the model."
            )
            return
