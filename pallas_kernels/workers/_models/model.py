"""A user's model in two parts: the parameters that are trained, and the rest, which its loss function reads and may change.

    trained, rest = divided(model, wrt)
    loss, aux, changes = rest.run(loss_fn, trained, batch)

The rest is a pytree: statistics of a normalisation, keys and counters of random numbers, frozen parameters. Only what the
loss function has changed leaves a step, so that frozen parameters are neither sent nor copied. Both libraries build on this.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import jax
import jax.numpy as jnp

from pallas_kernels.workers._models.form import is_array, is_equinox, nnx
from pallas_kernels.workers._models.state import is_key, split_keys

Changes = list[Any]  # for each leaf of the rest its new value, None if the loss function left it alone


class Rest(Protocol):
    """What a model holds beside its trained parameters, and how the two are put together.

    Attributes:
      is_nothing: whether the trained parameters are the whole model.
    """

    @property
    def is_nothing(self) -> bool: ...

    def join(self, trained: Any) -> Any:
        """The whole model."""

    def write(self, model: Any, trained: Any) -> Any:
        """The whole model, in the object that it came in if that can change."""

    def run(
        self, loss_fn: Callable[[Any, Any], Any], trained: Any, batch: Any, has_aux: bool
    ) -> tuple[jax.Array, dict[str, jax.Array], Changes]:
        """(loss, auxiliary scalars by name, changes of the rest) of one call."""


def divided(model: Any, wrt: Any = None) -> tuple[Any, Any]:
    """(trained, rest) of a model.

    Args:
      model: a flax.nnx.Module, or any tree.
      wrt: what is trained. For a module a filter of flax.nnx, None for nnx.Param; for a dict the name of an entry, None for
        the whole tree.

    Raises:
      ValueError: there is no such part.
    """
    if nnx() is not None and isinstance(model, nnx().Module):
        trained, rest = divided_together(model, wrt)
        if not jax.tree.leaves(trained):
            found = sorted({type(x).__name__ for _, x in nnx().to_flat_state(nnx().state(model))})
            raise ValueError(
                f"wrt must select parameters of the model, got {wrt!r}, which selects none. It has {', '.join(found)}."
            )
        return trained, rest
    if wrt is None:
        if is_equinox(model) and not all(map(is_array, jax.tree.leaves(model))):
            raise TypeError(
                "a model must consist of arrays, got an Equinox module with other leaves. Pass the first result of "
                "eqx.partition(model, eqx.is_inexact_array), and eqx.combine it in the loss function."
            )
        return model, WHOLE
    if not isinstance(wrt, str) or not isinstance(model, Mapping) or wrt not in model:
        has = f"a dict with {sorted(map(str, model))}" if isinstance(model, Mapping) else type(model).__name__
        raise ValueError(
            f"wrt must name the entry of the model that is trained, got {wrt!r} for {has}. Put parameters and state into "
            'one dict, as in wrt="params"; filters of flax.nnx are for an nnx.Module.'
        )
    return model[wrt], _OfTree({name: x for name, x in model.items() if name != wrt}, wrt)


def divided_together(objects: Any, wrt: Any) -> tuple[Any, Rest]:
    """`divided` of an object of flax.nnx, or of a list of such. wrt: a filter."""
    graphdef, trained, others = nnx().split(objects, nnx().Param if wrt is None else wrt, ...)
    return trained, _OfModule(graphdef, others)


def replaced(rest: Any, changes: Changes) -> Any:
    """The rest after such changes."""
    leaves, treedef = jax.tree.flatten(rest)
    return treedef.unflatten([x if new is None else new for x, new in zip(leaves, changes, strict=True)])


def changed(before: Any, after: Any) -> Changes:
    """What differs between two trees of one structure inside a trace, in the types of the first.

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
class _OfTree:
    """The other entries of a dict; nothing where the whole tree is trained."""

    others: dict[str, Any]
    name: str | None = dataclasses.field(metadata={"static": True})  # of the trained entry

    @property
    def is_nothing(self) -> bool:
        return self.name is None

    def join(self, trained: Any) -> Any:
        return trained if self.name is None else {**self.others, self.name: trained}

    def write(self, model: Any, trained: Any) -> Any:
        return self.join(trained)

    def run(
        self, loss_fn: Callable[[Any, Any], Any], trained: Any, batch: Any, has_aux: bool
    ) -> tuple[jax.Array, dict[str, jax.Array], Changes]:
        # A function cannot draw from a key twice by itself, so each call gets a new one.
        following, now = split_keys(self.others)
        loss, aux = _loss_and_aux(loss_fn(_OfTree(now, self.name).join(trained), batch), has_aux)
        state = {name: x for name, x in aux.items() if name in self.others}
        for name, x in state.items():
            if jax.tree.structure(x) != jax.tree.structure(self.others[name]):
                raise ValueError(
                    f"loss_fn must return the state {name!r} in the structure that the model holds, got "
                    f"{jax.tree.structure(x)} for {jax.tree.structure(self.others[name])}."
                )
        aux = {name: x for name, x in aux.items() if name not in state}
        return loss, _scalars(aux), changed(self.others, following | state)


WHOLE = _OfTree({}, None)  # the rest of a tree that is trained as a whole


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _OfModule:
    """The other variables of an nnx.Module, and its structure, in which flags such as `deterministic` are."""

    graphdef: Any
    state: Any

    @property
    def is_nothing(self) -> bool:
        return False  # the structure is always needed

    def join(self, trained: Any) -> Any:
        # Variables can only be changed in the trace that made them, so they are made anew.
        return nnx().merge(self.graphdef, *jax.tree.map(lambda x: x, (trained, self.state)))

    def write(self, model: Any, trained: Any) -> Any:
        nnx().update(model, trained, self.state)
        return model

    def run(
        self, loss_fn: Callable[[Any, Any], Any], trained: Any, batch: Any, has_aux: bool
    ) -> tuple[jax.Array, dict[str, jax.Array], Changes]:
        model = self.join(trained)
        loss, aux = _loss_and_aux(loss_fn(model, batch), has_aux)
        # Variables that the call has added, such as intermediate values, stay inside.
        after, before = dict(nnx().to_flat_state(nnx().state(model))), nnx().to_flat_state(self.state)
        kept = nnx().from_flat_state([(path, after.get(path, x)) for path, x in before])
        return loss, _scalars(aux), changed(self.state, kept)


def _loss_and_aux(result: Any, has_aux: bool) -> tuple[jax.Array, dict[str, Any]]:
    if not has_aux:
        if isinstance(result, tuple):
            raise TypeError(
                "loss_fn must return the loss alone, got a tuple. With has_aux=True it returns (loss, auxiliary values)."
            )
        return result, {}
    if not (isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping)):
        raise TypeError(
            'with has_aux=True loss_fn must return (loss, a dict by name), as in `return loss, {"accuracy": accuracy}`, got '
            f"{jax.tree.map(jnp.shape, result)}."
        )
    return result[0], dict(result[1])


def _scalars(aux: dict[str, Any]) -> dict[str, jax.Array]:
    """The auxiliary values in float32."""
    for name, x in aux.items():
        if jax.tree.structure(x) != jax.tree.structure(0) or jnp.shape(x) != ():
            raise ValueError(
                f"auxiliary values must be scalars or state that the model holds, got {jax.tree.map(jnp.shape, x)} for "
                f"{name!r}. Take its mean, or leave it out."
            )
    return {name: jnp.asarray(x, jnp.float32) for name, x in aux.items()}
