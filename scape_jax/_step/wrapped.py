"""An optimizer of ours inside what optax has built around it, such as a chain, as `make_train_step` needs to know it.

optax hands further arguments of `update` down to every transformation. One of them, `in_step`, finds ours, and later tells
them what they would get directly if they stood alone.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from pallas_kernels.workers._arrays.trees import named_leaves
from pallas_kernels.workers._mesh.replica import Replica
from scape_jax._compat import warn
from scape_jax._core.chain import Optimizer, behind
from scape_jax._core.density import WARM_UP, Level
from scape_jax._core.exchange import after_exchange, communicating_states
from scape_jax._core.wire import WireBytes, float32_all_reduce_bytes
from scape_jax._core.worker_types import AxisName, axes_of
from scape_jax._step.on_parts import on_parts


class _Call(NamedTuple):
    """One of our optimizers as it was called in a trace."""

    tx: Optimizer
    workers: tuple[str, ...]
    grads: Any
    state: Any
    params: Any
    results: Any
    new_state: Any


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class _InStep:
    """What the step knows. calls: is filled with the optimizers that it reaches."""

    level: Level
    replica: Replica | None
    calls: list[_Call]

    def run(
        self,
        tx: Optimizer,
        workers: tuple[str, ...],
        grads: Any,
        state: Any,
        params: Any,
        extra: dict[str, Any],
    ) -> Any:
        """`tx.update`, whose axes are `workers`."""
        extra["value"] = extra.pop("own_value")
        names = lambda tree: {name for name, _ in named_leaves(tree)}  # noqa: E731
        for call in self.calls:
            if call.workers and not call.tx.in_front and names(grads) & names(call.grads):
                extra = after_exchange(extra, call.new_state)
        if self.level is not None:
            extra["level"] = WARM_UP if self.level == WARM_UP else tx.final_level
        update = tx.update
        if self.replica is not None:
            replica = dataclasses.replace(self.replica, specs=_matching(self.replica.specs, grads))
            if set(replica.axes) <= set(jax.sharding.get_abstract_mesh().manual_axes):
                extra["parts"] = replica.parts
            else:
                level = {"level": extra.pop("level", None)}
                update = on_parts(Optimizer(tx.init, functools.partial(update, **level)), replica).update
        results = update(grads, state, params, **extra)
        # Copies of the trees: what stands behind may change the containers in place.
        self.calls.append(_Call(tx, workers, *jax.tree.map(lambda x: x, (grads, state, params, *results))))
        return results


def _matching(whole: Any, part: Any) -> Any:
    """A tree like `part`, from which optax may have masked leaves, with the leaves of `whole` that have their paths."""
    by_name = dict(named_leaves(whole))
    if unknown := [name for name, _ in named_leaves(part) if name not in by_name]:
        raise ValueError(
            f"with param_specs the optimizer must get the parameters' tree or a part of it, got a leaf {unknown[0]!r}. "
            "Leave out the transformation that rearranges the tree."
        )
    return jax.tree.structure(part).unflatten([by_name[name] for name, _ in named_leaves(part)])


def unwrapped(
    tx: Any, axis_name: AxisName, replica: Replica | None, trace: Callable[[Any], Any]
) -> Optimizer:
    """`tx`, with all that the optimizers in it know of their exchanges. Its `update` takes `level` as theirs does.

    What stands around them sees whole parameters, also if a worker has several devices, and the mean loss as `value`.

    Args:
      tx: anything that optax has built.
      replica: how the parameters lie on the devices of a worker.
      trace: traces a function of (gradients, state, parameters) on one device.

    Raises:
      ValueError: there is a replica, and a wrapper keeps further arguments from the optimizer inside it.
    """
    whole = optax.with_extra_args_support(tx).update

    def update(grads, state, params=None, *, level=None, value=None, parts=None, calls=None, **extra):
        del parts  # each optimizer gets those of its own leaves
        # XLA drops this all-reduce unless a transformation reads the loss.
        mean = jnp.zeros((), jnp.float32) if value is None else lax.pmean(value, axes_of(axis_name))
        in_step = _InStep(level, replica, [] if calls is None else calls)
        return whole(grads, state, params, value=mean, own_value=value, in_step=in_step, **extra)

    made = Optimizer(tx.init, update)

    def look(grads: Any, state: Any, params: Any) -> None:
        calls: list[_Call] = []
        results = update(grads, state, params, calls=calls)
        if sum(not call.tx.in_front for call in calls) == len(communicating_states(state)):
            _learn(made, calls, (grads, state, params), results)
            if replica is not None:
                again: list[_Call] = []
                update(grads, state, params, calls=again)
                made.is_injected = any(x.tx is not y.tx for x, y in zip(calls, again, strict=True))
                if made.is_injected and not _stand_alone(calls, grads, results[0]):
                    warn(
                        "with param_specs and optax.inject_hyperparams, the transformations around the optimizer see "
                        "each device's part of the parameters, so any norm that they take is that of a part. If they take "
                        "one, leave out inject_hyperparams and give the optimizer a schedule."
                    )
        elif replica is not None:
            raise ValueError(
                "with param_specs every wrapper around the optimizer must pass on the further arguments of update, as "
                "optax.chain and optax.partition do, got one that does not. Leave it out."
            )

    trace(look)
    return made


def _learn(made: Optimizer, calls: list[_Call], given: tuple[Any, ...], returned: Any) -> None:
    """Sets the attributes of `made` from a trace with these arguments and results."""
    made.apply = _fused(calls, given, returned)
    calls = [call for call in calls if not call.tx.in_front]
    made.final_level = max(call.tx.final_level for call in calls)
    made.final_count = max(call.tx.final_count for call in calls)
    made.mask_every = max(call.tx.mask_every for call in calls)
    made.learning_rate = calls[0].tx.learning_rate
    shapes = lambda grads: {(name, x.shape) for name, x in named_leaves(grads)}  # noqa: E731
    if all(hasattr(call.tx, "wire") and shapes(call.grads) <= shapes(given[0]) for call in calls):
        sending = [call for call in calls if call.workers] or calls
        kinds = [(call.tx.wire, jax.tree.map(lambda _: 0, call.grads)) for call in sending]
        made.wire = functools.partial(_wire, kinds)


def _are_same(*pairs: tuple[Any, Any]) -> bool:
    """Whether the trees of each pair hold the very same arrays."""
    return all(list(map(id, jax.tree.leaves(x))) == list(map(id, jax.tree.leaves(y))) for x, y in pairs)


def _stand_alone(calls: list[_Call], grads: Any, updates: Any) -> bool:
    """Whether nothing but these calls, one after the other, turns the gradients into the updates."""
    given, taken = [grads, *(call.results for call in calls)], [*(call.grads for call in calls), updates]
    return _are_same(*zip(given, taken, strict=True))


def _fused(calls: list[_Call], given: tuple[Any, ...], returned: Any) -> Callable[..., Any] | None:
    """An `apply`, if the wrappers do nothing but call one optimizer of ours, perhaps with one transformation in front."""
    *fronts, last = calls
    if last.tx.apply is None or len(fronts) > 1 or not all(call.tx.in_front for call in fronts):
        return None
    (grads, state, params), (updates, new_state) = given, returned
    states, new_states = tuple(call.state for call in calls), [call.new_state for call in calls]
    # Under inject_hyperparams the optimizer is made anew in each trace, but then the state has more leaves.
    only_nests = _are_same((state, states), (new_state, new_states), (params, last.params))
    if not (only_nests and _stand_alone(calls, grads, updates)):
        return None
    tx, own = (behind(fronts[0].tx, last.tx), states) if fronts else (last.tx, last.state)
    return functools.partial(_apply_alone, tx, jax.tree.structure(own))


def _apply_alone(tx: Any, kind: Any, grads: Any, state: Any, params: Any, **extra: Any) -> tuple[Any, Any]:
    """`apply` of a wrapper that only nests the state, as `optax.chain(tx)` does; it makes no tree of updates."""
    leaves, treedef = jax.tree.flatten(state)
    params, state = tx.apply(grads, kind.unflatten(leaves), params, **extra)
    return params, treedef.unflatten(jax.tree.leaves(state))


def _wire(
    kinds: list[tuple[Any, Any]], params: Any, *, num_workers: int, step: int | None = None
) -> WireBytes:
    """The bytes of all optimizers together; kinds: the closed form of each, and a tree like its part of the parameters."""
    parts = [_matching(params, like) for _, like in kinds]
    found = [
        wire(part, num_workers=num_workers, step=step) for (wire, _), part in zip(kinds, parts, strict=True)
    ]
    size = lambda tree: sum(x.size for x in jax.tree.leaves(tree))  # noqa: E731
    totals = {f.name: sum(getattr(x, f.name) for x in found) for f in dataclasses.fields(WireBytes)}
    density = sum(
        x.density * (size(part) / max(1, size(params))) for x, part in zip(found, parts, strict=True)
    )
    dense = float32_all_reduce_bytes(params, num_workers)
    return WireBytes(**totals | {"density": density, "dense_total_bytes": dense})
