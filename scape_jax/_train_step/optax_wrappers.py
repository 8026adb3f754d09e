"""Finds our optimizers inside optax wrappers, such as chains, so that `make_train_step` can use their metadata.

optax passes extra arguments of `update` to every transformation. One of them, `in_step`, first records our optimizers, and
later gives them the arguments that they would get without a wrapper.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.finite import any_nonfinite
from _scape_common.arrays.trees import named_leaves
from _scape_common.collectives.hierarchical import shard_messages
from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.replica import Replica, unused_axes
from _scape_common.typing import Grads, OptState, Params, PyTree, PyTreeDef
from scape_jax._compat import warn
from scape_jax._core.chain import Optimizer, chain_with_metadata, select_state, step_was_taken
from scape_jax._core.density import WARM_UP, Level
from scape_jax._core.exchange import StepStats, communicating_states, extra_args_after_exchange
from scape_jax._core.step_args import StepArgs
from scape_jax._core.wire import WireBytes, float32_all_reduce_bytes, num_entries
from scape_jax._train_step.per_shard import on_parts


class _RecordedCall(NamedTuple):
    """Records the arguments and results of one of our optimizers in a trace."""

    tx: Optimizer
    workers: tuple[str, ...]
    grads: Any
    state: Any
    params: Any
    results: Any
    new_state: Any


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class _StepContext:
    """Passes the step's loss, density level and sharding to wrapped optimizers, and records their `calls`."""

    local_loss: jax.Array | None
    level: Level
    replica: Replica | None
    calls: list[_RecordedCall]

    def run(
        self,
        tx: Optimizer,
        workers: tuple[str, ...],
        grads: Grads,
        state: OptState,
        params: Params,
        extra: StepArgs,
    ) -> Any:
        """Calls `tx.update` with the step's extra arguments, and records the call."""
        extra = self._extra_args(tx, grads, extra)
        # With master weights there are no updates. The new working copy takes their place on the way out of the wrappers.
        update: Any = tx.apply if tx.sharded else tx.update
        if self.replica is not None:
            replica = _replica_of(self.replica, grads)
            sees_shards = set(replica.axes) <= set(jax.sharding.get_abstract_mesh().manual_axes)
            if sees_shards:
                extra["parts"] = replica.parts
                update = shard_messages(update, unused_axes(replica.specs, replica.sizes))
            else:
                at_level = functools.partial(update, level=extra.pop("level", None))  # which must stay static
                update = on_parts(Optimizer(tx.init, at_level), replica).update
        results = update(grads, state, params, **extra)
        # The trees are copied, since a later transformation may mutate the containers.
        self.calls.append(
            _RecordedCall(tx, workers, *jax.tree.map(lambda x: x, (grads, state, params, *results)))
        )
        return results

    def _extra_args(self, tx: Optimizer, grads: Grads, extra: StepArgs) -> StepArgs:
        """Returns the extra arguments for one of our optimizers, given those that the wrappers have passed on."""
        # The wrappers get the mean loss, but an exchange takes the local one.
        extra["value"] = self.local_loss
        for earlier in self.calls:
            has_exchanged = earlier.workers and not earlier.tx.preprocesses
            if has_exchanged and _leaf_names(grads) & _leaf_names(earlier.grads):
                extra = extra_args_after_exchange(extra, earlier.new_state)
        extra.setdefault("nonfinite", None)
        if self.level is not None:
            extra["level"] = WARM_UP if self.level == WARM_UP else tx.final_level
        return extra


def _leaf_names(tree: PyTree) -> set[str]:
    return {name for name, _ in named_leaves(tree)}


def _replica_of(replica: Replica, subset: PyTree) -> Replica:
    return dataclasses.replace(replica, specs=_select_by_path(replica.specs, subset))


def _select_by_path(full: PyTree, subset: PyTree) -> Any:
    """Returns a pytree shaped like `subset` with the leaves of `full` that have the same paths."""
    by_name = dict(named_leaves(full))
    if unknown := [name for name, _ in named_leaves(subset) if name not in by_name]:
        raise ValueError(
            f"with param_specs the optimizer must get the parameters' tree or a part of it, got a leaf {unknown[0]!r}. "
            "Leave out the transformation that rearranges the tree."
        )
    return jax.tree.structure(subset).unflatten([by_name[name] for name, _ in named_leaves(subset)])


def recover_optimizer(
    tx: Optimizer, axis_name: AxisName, replica: Replica | None, trace: Callable[[Any], Any]
) -> Optimizer:
    """Turns any optax transformation into an `Optimizer` with the exchange metadata of our optimizers inside it.

    The surrounding transformations see unsharded parameters, and get the mean loss as `value`.

    Args:
      tx: anything that optax has built.
      replica: how the parameters are sharded over the devices of a worker.
      trace: traces a function of (gradients, state, parameters) on one device.

    Raises:
      ValueError: there is a replica, and a wrapper keeps extra arguments from the optimizer inside it.
    """

    def update(grads, state, params=None, *, level=None, value=None, parts=None, calls=None, **extra):
        del parts  # each optimizer gets those of its own leaves
        # XLA drops this all-reduce unless a transformation reads the loss.
        mean = jnp.zeros((), jnp.float32) if value is None else lax.pmean(value, axis_tuple(axis_name))
        in_step = _StepContext(value, level, replica, [] if calls is None else calls)
        updates, state = tx.update(grads, state, params, value=mean, in_step=in_step, **extra)
        # An optimizer that got no loss would report 0.
        return updates, state if _reached_all(in_step.calls, state) else _with_loss(state, mean)

    optimizer = Optimizer(tx.init, update)

    def inspect_calls(grads: Grads, state: OptState, params: Params) -> None:
        """Runs one update in which our optimizers record their calls, and completes `optimizer` from these."""
        calls: list[_RecordedCall] = []
        updates, new_state = update(grads, state, params, calls=calls)
        if not _reached_all(calls, state):
            if replica is None:
                return
            raise ValueError(
                "a wrapper around the optimizer drops the extra arguments of update, which param_specs needs. Leave it "
                "out; optax.chain and optax.partition pass them on."
            )
        _copy_metadata(optimizer, calls, (grads, state, params), (updates, new_state))
        if any(call.tx.sharded for call in calls):
            _adopt_master_weights(optimizer, calls[-1], params, updates, replica)
        if replica is None:
            return
        # Under inject_hyperparams, a second call builds new optimizers.
        again: list[_RecordedCall] = []
        update(grads, state, params, calls=again)
        optimizer.is_injected = any(x.tx is not y.tx for x, y in zip(calls, again, strict=True))
        if optimizer.is_injected and not _form_entire_chain(calls, grads, updates):
            warn(
                "with param_specs and optax.inject_hyperparams, the transformations around the optimizer see each "
                "device's shard of the parameters, so any norm that they take is a shard's. If they take one, leave out "
                "inject_hyperparams and give the optimizer a schedule."
            )

    trace(inspect_calls)
    return optimizer


def _reached_all(calls: list[_RecordedCall], state: OptState) -> bool:
    """Returns whether the wrappers have passed the extra arguments on to every optimizer that communicates."""
    return sum(not call.tx.preprocesses for call in calls) == len(communicating_states(state))


def _with_loss(state: OptState, loss: jax.Array) -> OptState:
    def replace(node: Any) -> Any:
        return node._replace(loss=loss.astype(jnp.float32)) if isinstance(node, StepStats) else node

    return jax.tree.map(replace, state, is_leaf=lambda node: isinstance(node, StepStats))


def _copy_metadata(
    optimizer: Optimizer, calls: list[_RecordedCall], given: tuple[Any, ...], returned: Any
) -> None:
    """Sets the wrapper's density schedule, byte formula and fused `apply` from the recorded calls.

    The wrapper's update was `given` (gradients, state, parameters), and `returned` (updates, new state).
    """
    optimizer.apply = _find_fused_apply(calls, given, returned)
    calls = [call for call in calls if not call.tx.preprocesses]
    optimizer.final_level = max(call.tx.final_level for call in calls)
    optimizer.final_count = max(call.tx.final_count for call in calls)
    optimizer.loops = all(call.tx.loops or not call.tx.final_level for call in calls)
    optimizer.learning_rate = calls[0].tx.learning_rate

    def shapes(grads: Grads) -> set[tuple[str, tuple[int, ...]]]:
        return {(name, x.shape) for name, x in named_leaves(grads)}

    # A formula for the bytes applies only if its optimizer got some of the model's own leaves, not reshaped ones.
    if all(call.tx.wire and shapes(call.grads) <= shapes(given[0]) for call in calls):
        sending = [call for call in calls if call.workers] or calls
        formulas = [(call.tx, jax.tree.map(lambda _: 0, call.grads)) for call in sending]
        optimizer.wire = functools.partial(_total_wire_bytes, formulas)


def _adopt_master_weights(
    optimizer: Optimizer, last: _RecordedCall, params: Params, results: Any, replica: Replica | None
) -> None:
    """Makes the wrapper take and return the working copy of the `scape(..., sharded=True)` at its end."""
    if not (last.tx.sharded and _have_identical_leaves((params, last.params), (results, last.results))):
        raise ValueError(
            "scape(..., sharded=True) writes all parameters itself, so it must be last in its optax.chain and outside "
            "optax.partition. Leave out what follows it, or leave out sharded. To freeze parameters use wrt=."
        )
    if optimizer.apply is None and replica is not None:
        raise ValueError(
            "with param_specs, only scape_jax.whiten may come before scape(..., sharded=True). Leave out the other "
            "transformations, or sharded."
        )
    wrapped = optimizer.update

    def apply(grads: Grads, state: OptState, params: Params, **extra: Any) -> tuple[Any, Any]:
        # Checked before the chain, whose parts before the exchange may hide that a gradient is not finite.
        params, new = wrapped(grads, state, params, nonfinite=any_nonfinite(jax.tree.leaves(grads)), **extra)
        return params, select_state(step_was_taken(state, new), new, state)

    optimizer.apply, optimizer.sharded = optimizer.apply or apply, last.tx.sharded


def _have_identical_leaves(*pairs: tuple[Any, Any]) -> bool:
    """Returns whether the two pytrees of each pair hold the very same array objects."""
    return all(list(map(id, jax.tree.leaves(x))) == list(map(id, jax.tree.leaves(y))) for x, y in pairs)


def _form_entire_chain(calls: list[_RecordedCall], grads: Grads, updates: Grads) -> bool:
    """Returns whether the recorded calls alone, in sequence, turn the gradients into the updates."""
    produced, taken = [grads, *(call.results for call in calls)], [*(call.grads for call in calls), updates]
    return _have_identical_leaves(*zip(produced, taken, strict=True))


def _find_fused_apply(
    calls: list[_RecordedCall], given: tuple[Any, ...], returned: Any
) -> Callable[..., Any] | None:
    """Returns a fused `apply` if the wrappers only call one of our optimizers and at most one preprocessor."""
    *preprocessors, last = calls
    has_plain_chain = len(preprocessors) <= 1 and all(call.tx.preprocesses for call in preprocessors)
    if last.tx.apply is None or not has_plain_chain:
        return None
    (grads, state, params), (updates, new_state) = given, returned
    states, new_states = tuple(call.state for call in calls), [call.new_state for call in calls]
    # Under inject_hyperparams the optimizer is made anew in each trace, but then the state has more leaves.
    only_nests = _have_identical_leaves((state, states), (new_state, new_states), (params, last.params))
    if not (only_nests and _form_entire_chain(calls, grads, updates)):
        return None
    if not preprocessors:
        return functools.partial(_apply_with_nested_state, last.tx, jax.tree.structure(last.state))
    chain = chain_with_metadata(preprocessors[0].tx, last.tx)
    return functools.partial(_apply_with_nested_state, chain, jax.tree.structure(states))


def _apply_with_nested_state(
    tx: Any, inner_treedef: PyTreeDef, grads: Grads, state: OptState, params: Params, **extra: Any
) -> tuple[Any, Any]:
    """Calls the fused `apply` of `tx` on a state that a wrapper such as `optax.chain(tx)` has only nested."""
    leaves, treedef = jax.tree.flatten(state)
    params, state = tx.apply(grads, inner_treedef.unflatten(leaves), params, **extra)
    return params, treedef.unflatten(jax.tree.leaves(state))


def _total_wire_bytes(
    formulas: list[tuple[Any, Any]], params: Params, replica: Replica | None = None, **options: Any
) -> WireBytes:
    """Sums the bytes of several optimizers, given each with its subtree. With `replica`, they are a whole worker's."""
    subtrees = [_select_by_path(params, like) for _, like in formulas]
    wires = []
    for (tx, _), subtree in zip(formulas, subtrees, strict=True):
        of_worker: Any = on_parts(tx, _replica_of(replica, subtree)) if replica else tx
        wires.append(of_worker.wire(subtree, **options))
    names = [field.name for field in dataclasses.fields(WireBytes)]
    totals: dict[str, Any] = {name: sum(getattr(wire, name) for wire in wires) for name in names}
    shares = [num_entries(subtree) / max(1, num_entries(params)) for subtree in subtrees]
    density = sum(x.density * share for x, share in zip(wires, shares, strict=True))
    dense = float32_all_reduce_bytes(params, options["num_workers"])
    return WireBytes(**totals | {"density": density, "dense_total_bytes": dense})
