"""Partitions a user's model into trainable parameters and the rest, which the loss function may read and mutate.

    trained, rest = partition_model(model, wrt)
    loss, aux, changes = rest.run(loss_fn, trained, batch)

The rest is a pytree of batch statistics, RNG keys and counters, and frozen parameters. A step returns only the leaves that
the loss function changed, so frozen parameters are neither sent nor copied.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import jax
import jax.numpy as jnp

from _scape_common.adapters.flatten import is_array, is_equinox, nnx
from _scape_common.adapters.model_state import is_key, split_keys
from _scape_common.typing import Batch, Filter, Model, Params, PyTree

Changes = list[Any]  # the new value of each non-trainable leaf, or None if it is unchanged


class Rest(Protocol):
    """Holds a model's non-trainable state, and recombines it with the trainable parameters.

    Attributes:
      is_nothing: whether the trained parameters are the whole model.
    """

    @property
    def is_nothing(self) -> bool: ...

    def join(self, trained: Params) -> Any:
        """Combines the trainable parameters with this state into a model."""

    def write(self, model: Model, trained: Params) -> Any:
        """Combines the trainable parameters with this state, updating `model` in place if it is mutable."""

    def run(
        self, loss_fn: Callable[[Any, Any], Any], trained: Params, batch: Batch, has_aux: bool
    ) -> tuple[jax.Array, dict[str, jax.Array], Changes]:
        """Calls the loss function, and returns (loss, auxiliary scalars by name, state changes)."""


def partition_model(model: Model, wrt: Filter = None) -> tuple[Any, Any]:
    """Splits a model into its trainable parameters and its non-trainable state.

    Args:
      model: a flax.nnx.Module, or any tree.
      wrt: what is trained. For a module a filter of flax.nnx, None for nnx.Param; for a dict the name of an entry, None for
        the whole tree.

    Raises:
      ValueError: `wrt` selects nothing.
    """
    if nnx() is not None and isinstance(model, nnx().Module):
        trained, rest = partition_nnx(model, wrt)
        if not jax.tree.leaves(trained):
            types = sorted({type(x).__name__ for _, x in nnx().to_flat_state(nnx().state(model))})
            raise ValueError(
                f"wrt={wrt!r} selects no parameters of the model. Select among its variable types: {', '.join(types)}."
            )
        return trained, rest
    if wrt is None:
        if is_equinox(model) and not all(map(is_array, jax.tree.leaves(model))):
            raise TypeError(
                "the Equinox module has leaves that are not arrays. Pass the first result of eqx.partition(model, "
                "eqx.is_inexact_array), and eqx.combine it in the loss function."
            )
        return model, EMPTY_REST
    if not isinstance(wrt, str) or not isinstance(model, Mapping) or wrt not in model:
        has = f"a dict with {sorted(map(str, model))}" if isinstance(model, Mapping) else type(model).__name__
        raise ValueError(
            f"wrt={wrt!r} names no entry of the model, which is {has}. Put parameters and state into one dict, as in "
            'wrt="params"; filters of flax.nnx are for an nnx.Module.'
        )
    return model[wrt], _DictRest({name: x for name, x in model.items() if name != wrt}, wrt)


def partition_nnx(objects: Any, wrt: Filter) -> tuple[Any, Rest]:
    """Splits an nnx object, or a list of them, into the variables that pass the filter `wrt` and the rest."""
    graphdef, trained, others = nnx().split(objects, nnx().Param if wrt is None else wrt, ...)
    return trained, _ModuleRest(graphdef, others)


def apply_changes(rest: PyTree, changes: Changes) -> Any:
    """Replaces each leaf of the non-trainable state for which `changes` has a new value."""
    leaves, treedef = jax.tree.flatten(rest)
    return treedef.unflatten([x if new is None else new for x, new in zip(leaves, changes, strict=True)])


def diff_state(before: PyTree, after: PyTree) -> Changes:
    """Returns the leaves of `after` that are new tracers, cast to their dtypes in `before`, and None for the others.

    Raises:
      ValueError: a shape has changed.
    """
    changes: Changes = []
    for (path, old), new in zip(jax.tree.leaves_with_path(before), jax.tree.leaves(after), strict=True):
        if new is old:
            changes.append(None)
            continue
        if jnp.shape(new) != old.shape:
            raise ValueError(
                f"state of the model must keep its shape, but loss_fn changed {jax.tree_util.keystr(path)} from "
                f"{old.shape} to {jnp.shape(new)}. Give it its final shape before the first step."
            )
        changes.append(new if is_key(old) else jnp.asarray(new, old.dtype))
    return changes


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _DictRest:
    """Holds the non-trainable entries of a dict. It is empty if the entire pytree is trained."""

    others: dict[str, Any]
    name: str | None = dataclasses.field(metadata={"static": True})  # of the trained entry

    @property
    def is_nothing(self) -> bool:
        return self.name is None

    def join(self, trained: Params) -> Any:
        return trained if self.name is None else {**self.others, self.name: trained}

    def write(self, model: Model, trained: Params) -> Any:
        return self.join(trained)

    def run(
        self, loss_fn: Callable[[Any, Any], Any], trained: Params, batch: Batch, has_aux: bool
    ) -> tuple[jax.Array, dict[str, jax.Array], Changes]:
        # A pure function cannot advance its keys, so each call gets fresh ones.
        carried, fresh = split_keys(self.others)
        model = _DictRest(fresh, self.name).join(trained)
        loss, aux = _unpack_loss_and_aux(loss_fn(model, batch), has_aux)
        state = {name: x for name, x in aux.items() if name in self.others}
        for name, x in state.items():
            if jax.tree.structure(x) != jax.tree.structure(self.others[name]):
                raise ValueError(
                    f"loss_fn returned the state {name!r} as {jax.tree.structure(x)}, but the model holds it as "
                    f"{jax.tree.structure(self.others[name])}. Return it in the model's structure."
                )
        aux = {name: x for name, x in aux.items() if name not in state}
        return loss, _aux_to_float32(aux), diff_state(self.others, carried | state)


EMPTY_REST = _DictRest({}, None)  # for a pytree that is trained entirely


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _ModuleRest:
    """Holds the non-trainable variables of an nnx.Module and its graphdef, which includes flags like `deterministic`."""

    graphdef: Any
    state: Any

    @property
    def is_nothing(self) -> bool:
        return False  # the structure is always needed

    def join(self, trained: Params) -> Any:
        # Variables can only be mutated in the trace that created them, so they are copied.
        return nnx().merge(self.graphdef, *jax.tree.map(lambda x: x, (trained, self.state)))

    def write(self, model: Model, trained: Params) -> Any:
        nnx().update(model, trained, self.state)
        return model

    def run(
        self, loss_fn: Callable[[Any, Any], Any], trained: Params, batch: Batch, has_aux: bool
    ) -> tuple[jax.Array, dict[str, jax.Array], Changes]:
        model = self.join(trained)
        loss, aux = _unpack_loss_and_aux(loss_fn(model, batch), has_aux)
        # Variables that the call has added, such as intermediate values, are dropped.
        after, before = dict(nnx().to_flat_state(nnx().state(model))), nnx().to_flat_state(self.state)
        kept = nnx().from_flat_state([(path, after.get(path, x)) for path, x in before])
        return loss, _aux_to_float32(aux), diff_state(self.state, kept)


def _unpack_loss_and_aux(result: PyTree, has_aux: bool) -> tuple[jax.Array, dict[str, Any]]:
    if not has_aux:
        if isinstance(result, tuple):
            raise TypeError(
                "loss_fn returned a tuple instead of the loss alone. If that is (loss, auxiliary values), pass "
                "has_aux=True."
            )
        return result, {}
    if not (isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping)):
        raise TypeError(
            'with has_aux=True loss_fn must return (loss, a dict by name), as in `return loss, {"accuracy": accuracy}`, got '
            f"{jax.tree.map(jnp.shape, result)}."
        )
    return result[0], dict(result[1])


def _aux_to_float32(aux: dict[str, Any]) -> dict[str, jax.Array]:
    """Casts the auxiliary values to float32, and raises ValueError if one is not a scalar."""
    for name, x in aux.items():
        if jax.tree.structure(x) != jax.tree.structure(0) or jnp.shape(x) != ():
            raise ValueError(
                f"the auxiliary value {name!r} has the shape {jax.tree.map(jnp.shape, x)}, and is neither a scalar nor "
                "state that the model holds. Take its mean, or leave it out."
            )
    return {name: jnp.asarray(x, jnp.float32) for name, x in aux.items()}
