"""Sorts the arguments of a user's loss function into trainable parameters, state, replicated arrays and the batch."""

import dataclasses
import inspect
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.adapters.flatten import find_nodes, is_box, is_equinox, is_nnx_object, nnx, split
from _scape_common.adapters.gradients import with_integer_zeros
from _scape_common.adapters.model_state import is_key, is_raw_key
from _scape_common.arrays.trees import path_name, tree_signature
from _scape_common.mesh.user_mesh import typed_spec
from _scape_common.typing import Filter, Model
from scape_jax._core.flax_boxes import OVERWRITTEN


class Arrays(NamedTuple):
    """Groups the arrays among a loss function's arguments by their role."""

    trained: list[Any]
    overwritten: list[Any]  # the state of Flax's fp8 layers, whose new value comes as its gradient
    shared: list[Any]  # replicated on all workers, among them the other variables of flax.nnx objects
    batch: list[Any]  # with the batch axis first


@dataclasses.dataclass(frozen=True)
class LossSpec:
    """Holds a loss function and the options that `value_and_grad` was given for it."""

    fn: Callable[..., Any]
    at: int
    wrt: Any
    has_aux: bool
    axes: tuple[str, ...]
    accumulate: int
    batch_argnums: Sequence[int | str] | None
    batch_axis: Any
    local_statistics: bool


class LossCall:
    """Flattens the arguments of one call of a loss function, so that it can be repeated with other arrays.

    Attributes:
      arrays: the call's arrays, grouped by their role. Those of the batch have their rows first.
      batch_places: the positions or names of the arguments that hold the batch.

    Raises:
      ValueError: nothing is trained, there is no batch, or its arrays have different numbers of rows.
    """

    def __init__(self, loss: LossSpec, args: tuple[Any, ...], kwargs: dict[str, Any]):
        """Flattens a call's arguments, and sorts their arrays into the four lists of `self.arrays`."""
        if loss.at >= len(args):
            raise ValueError(
                f"argnums must be the position of one of the {len(args)} positional arguments, got {loss.at}."
            )
        self.loss, model = loss, args[loss.at]
        is_module = bool(find_nodes(model, lambda x: is_nnx_object(x) or is_equinox(x)))
        if not is_module:  # JAX differentiates the numbers of a plain tree too
            model = jax.tree.map(lambda x: jnp.asarray(x) if isinstance(x, float | np.generic) else x, model)
        # The model comes first, so that it has the variables that it shares with another argument.
        others = (*args[: loss.at], None, *args[loss.at + 1 :])
        self._items, self._treedef = jax.tree.flatten((model, others, kwargs), is_leaf=is_nnx_object)
        self._structure, values = split(self._items, _is_array)

        # From here on, each array is represented by its index in `values`, and is assigned a role.
        indices = self._structure.index_trees()
        model_indices, *other_indices = self._treedef.unflatten(indices)
        self._trained = _trainable_indices(model, model_indices, values, loss.wrt)
        differentiated = jax.tree.leaves(self._trained)
        fp8_state = _overwritten_indices(self._trained)  # Linen returns its new value as its gradient
        state = sorted(
            set(jax.tree.leaves([indices[i] for i in self._structure.objects])) - set(differentiated)
        )
        self.has_results = bool(loss.has_aux or self._structure.objects or fp8_state)
        places = dict(enumerate(other_indices[0])) | other_indices[1]
        self._batch_axes = _find_batch_axes(loss, places, values, state)
        self.batch_places = [p for p, x in places.items() if self._batch_axes.keys() & jax.tree.leaves(x)]
        # References are closed over, like those that are no arguments.
        self._references = {
            i: x for i, x in enumerate(values) if isinstance(x, jax.Ref) and i not in differentiated
        }
        shared = sorted(set(range(len(values))) - {*differentiated, *self._references, *self._batch_axes})
        trained = [i for i in differentiated if i not in fp8_state]
        self._positions = Arrays(trained, fp8_state, shared, list(self._batch_axes))

        for i, axis in self._batch_axes.items():
            values[i] = jnp.moveaxis(values[i], axis, 0) if axis else values[i]
        self.arrays: Arrays = jax.tree.map(values.__getitem__, self._positions)

    def unflatten_gradients(self, gradients: list[Any], overwritten: list[Any]) -> Any:
        """Arranges gradient leaves in the pytree that jax.grad, nnx.grad or eqx.filter_grad would return."""
        positions = self._positions.trained + self._positions.overwritten
        return jax.tree.map(dict(zip(positions, gradients + overwritten, strict=True)).get, self._trained)

    def select_trained(self, leaves: list[Any]) -> list[Any]:
        """Returns those leaves of a tree like the gradients that belong to `arrays.trained`, in that order."""
        by_position = dict(zip(jax.tree.leaves(self._trained), leaves, strict=True))
        return [by_position[i] for i in self._positions.trained]

    def differentiate(self, model: tuple[list[Any], Any], batch: list[Any]) -> Any:
        """Maps ((trained, (overwritten, shared)), batch) to (loss, gradients, (aux, (overwritten, changed variables)))."""
        trained, (overwritten, shared) = model

        def run(trained: list[Any], overwritten: list[Any]) -> Any:
            return self._run(Arrays(trained, overwritten, shared, batch))

        grad_fn = jax.value_and_grad(run, (0, 1), has_aux=True, allow_int=True)
        (loss, (aux, variables)), (grads, overwritten) = grad_fn(trained, overwritten)
        return loss, with_integer_zeros(grads, trained), (aux, (overwritten, variables))

    def _run(self, arrays: Arrays) -> tuple[jax.Array, Any]:
        """Calls the loss function, and returns (loss, (aux, the changed and new variables of nnx objects))."""
        items = self._structure.join(self._in_leaf_order(arrays))
        objects = [items[i] for i in self._structure.objects]
        before = {path: jax.tree.leaves(x) for path, x in _variables(objects).items()}
        args, kwargs = self._to_args_and_kwargs(items)
        result = self.loss.fn(*args, **kwargs)
        if self.loss.has_aux and not (isinstance(result, tuple | list) and len(result) == 2):
            raise TypeError(
                f"with has_aux=True loss_fn must return (loss, aux), got {jax.tree.map(jnp.shape, result)}."
            )
        if not self.loss.has_aux and isinstance(result, tuple):
            raise TypeError(
                "loss_fn returned a tuple instead of the loss alone. If that is (loss, auxiliary values), pass "
                "has_aux=True."
            )
        loss, aux = result if self.loss.has_aux else (result, None)

        def is_untouched(path: Any, variable: Any) -> bool:
            return path in before and list(map(id, jax.tree.leaves(variable))) == list(map(id, before[path]))

        changed = {path: x for path, x in _variables(objects).items() if not is_untouched(path, x)}
        return loss, (_Static.wrap(aux), nnx().from_flat_state(changed) if changed else None)

    def write(self, changed: Any, is_finite: jax.Array) -> None:
        """Writes variables back into the user's nnx objects, but keeps those that a non-finite batch would corrupt."""
        objects = [self._items[i] for i in self._structure.objects]
        old, new = _variables(objects), {}

        def new_if_finite(x: jax.Array, before: jax.Array) -> jax.Array:
            # Along Explicit axes the statistics of sharded activations come out sharded.
            x = x if typed_spec(x) == typed_spec(before) else jax.reshard(x, typed_spec(before))
            return jnp.where(is_finite, x if is_key(x) else x.astype(before.dtype), before)

        if not changed:
            return
        for path, x in nnx().to_flat_state(changed):
            has_same_type = path in old and tree_signature(x) == tree_signature(old[path])
            new[path] = jax.tree.map(new_if_finite, x, old[path]) if has_same_type else x
        if new:
            nnx().update(objects, nnx().from_flat_state(new))

    def weight(self, batch: list[Any]) -> Any:
        """Returns the loss function's `batch_weight` for this batch, or None if it has none."""
        if (weight_fn := getattr(self.loss.fn, "batch_weight", None)) is None:
            return None
        leaves = self._in_leaf_order(self.arrays._replace(batch=batch))
        args, kwargs = self._to_args_and_kwargs(self._structure.trees(leaves))
        signature, model = inspect.signature(weight_fn), args[self.loss.at]
        by_name = dict(zip(inspect.signature(self.loss.fn).parameters, args, strict=False)) | kwargs
        if all(name in by_name and by_name[name] is not model for name in signature.parameters):
            return weight_fn(**{name: by_name[name] for name in signature.parameters})
        # Otherwise it takes the batch's arguments in order, perhaps with those that are None in this call.
        given = dict(enumerate(args)) | kwargs
        with_none = [p for p, x in given.items() if p in self.batch_places or x is None]
        for places in (self.batch_places, with_none):
            try:
                signature.bind(*places)
            except TypeError:
                continue
            return weight_fn(*(given[p] for p in places))
        raise TypeError(
            f"batch_weight has the signature {signature}, which does not fit the batch arguments of the loss function, "
            f"{self.batch_places}. Let it take all of them in order, or some of them by the same names."
        )

    def _in_leaf_order(self, arrays: Arrays) -> list[Any]:
        found: dict[int, Any] = {
            i: x for role in zip(self._positions, arrays, strict=True) for i, x in zip(*role, strict=True)
        } | self._references
        found |= {i: jnp.moveaxis(found[i], 0, axis) for i, axis in self._batch_axes.items() if axis}
        return [found[i] for i in range(len(found))]

    def _to_args_and_kwargs(self, items: list[Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        model, args, kwargs = self._treedef.unflatten(items)
        return (*args[: self.loss.at], model, *args[self.loss.at + 1 :]), kwargs


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class _Static:
    """Carries an auxiliary value that is no array or number, such as a string, through a trace."""

    value: Any

    @staticmethod
    def wrap(aux: Any) -> Any:
        is_traced = lambda x: isinstance(x, jax.Array | np.number) or type(x) in (int, float)  # noqa: E731
        return jax.tree.map(lambda x: x if is_traced(x) else _Static(x), aux)


def unwrap_aux(aux: Any) -> Any:
    """Returns the auxiliary values of `LossCall.differentiate` as the loss function returned them."""
    is_static = lambda x: isinstance(x, _Static)  # noqa: E731
    return jax.tree.map(lambda x: x.value if is_static(x) else x, aux, is_leaf=is_static)


def _variables(objects: list[Any]) -> dict[Any, Any]:
    """Returns the variables of nnx objects by their paths."""
    return dict(nnx().to_flat_state(nnx().state(objects))) if objects else {}


def _overwritten_indices(trained: Any) -> list[int]:
    """Returns the leaves in Linen's collection for the state of fp8 layers."""
    return [i for path, i in jax.tree.leaves_with_path(trained) if OVERWRITTEN in path_name(path).split("/")]


def _is_array(x: object) -> bool:
    return isinstance(x, jax.Array | np.ndarray)


def _trainable_indices(model: Model, indices: Any, values: list[Any], wrt: Filter) -> Any:
    """Returns a pytree shaped like the gradients, whose leaves are the parameters' indices in `values`."""
    if find_nodes(model, is_equinox):
        return jax.tree.map(lambda i: i if jnp.issubdtype(values[i].dtype, jnp.inexact) else None, indices)
    objects = find_nodes(model, is_nnx_object)
    if not objects and wrt is None:
        return indices
    treedef = jax.tree.structure(model, is_leaf=is_nnx_object)
    if len(objects) < treedef.num_leaves:
        raise ValueError(
            "the differentiated arguments mix plain arrays with a module or a filter. Make the arrays nnx.Params."
        )
    states = treedef.flatten_up_to(indices)
    trained = [nnx().filter_state(state, nnx().Param if wrt is None else wrt) for state in states]
    if not jax.tree.leaves(trained):
        found = sorted({type(x).__name__ for state in states for _, x in nnx().to_flat_state(state)})
        raise ValueError(
            f"the filter {wrt!r} in argnums selects no parameters of the model. Select among its variable types: "
            f"{', '.join(found)}."
        )
    return treedef.unflatten(trained)


def _find_batch_axes(
    loss: LossSpec, places: dict[Any, Any], values: list[Any], state: list[int]
) -> dict[int, int]:
    """Finds the arrays that make up the batch, and maps each one's index in `values` to its batch axis.

    Args:
      places: maps each argument's position or keyword to a tree of indices into `values`.
      state: the indices of modules' variables, which are never part of the batch.
    """
    # Candidates are the arrays of the named arguments, or else of all. Variables, scalars and raw keys have no rows.
    named = loss.batch_argnums
    candidates = places if named is None else {place: x for place, x in places.items() if place in named}
    boxed = jax.tree.leaves(find_nodes(list(places.values()), is_box)) if named is None else []
    excluded = {*state, *boxed}
    place_of, name_of = {}, {}  # each candidate's argument, and its name for messages
    for place, tree in candidates.items():
        for path, i in jax.tree.leaves_with_path(tree):
            if i not in excluded and values[i].ndim and not is_raw_key(values[i]):
                place_of[i], name_of[i] = place, f"{place}/{path_name(path)}" if path else str(place)

    # `batch_axis` describes the one argument that holds the batch, or the tuple of several.
    arguments = [places[place] for place in dict.fromkeys(place_of.values())]
    batch = arguments[0] if len(arguments) == 1 else tuple(arguments)
    axes = _resolve_axes(loss.batch_axis, batch, list(place_of), values)

    # All must have equally many rows. Keys belong to the batch only if there is one for each row.
    rows = {i: values[i].shape[axis] for i, axis in axes.items()}
    counts = {n for i, n in rows.items() if not is_key(values[i])}
    rows = {i: n for i, n in rows.items() if n in counts}
    if not rows:
        raise ValueError(
            "the loss function has no array argument beside the parameters, so there is no batch to divide among the "
            "workers. Write `def loss_fn(params, batch)`, and call the result of value_and_grad with both."
        )
    if len(counts) > 1:
        raise _unequal_rows_error(rows, place_of, name_of)
    return {i: axes[i] for i in rows}


def _resolve_axes(batch_axis: Any, batch: Any, indices: list[int], values: list[Any]) -> dict[int, int]:
    """Returns the batch axis, counted from 0, of each array in `values` that `indices` names.

    `batch` is the batch's tree with such indices as its leaves, and `batch_axis` one axis or a tree of them. A vector, such
    as labels beside time-major inputs, always has its rows along its only axis.
    """
    try:
        tree_of_axes = jax.tree.broadcast(batch_axis, batch)
        given = dict(zip(jax.tree.leaves(batch), jax.tree.leaves(tree_of_axes), strict=True))
        # The range raises for an axis that the array lacks.
        return {i: range(values[i].ndim)[given[i]] if values[i].ndim > 1 else 0 for i in indices}
    except (ValueError, TypeError, IndexError) as error:
        raise ValueError(
            f"batch_axis={batch_axis!r} does not fit a batch of the shapes "
            f"{jax.tree.map(lambda i: values[i].shape, batch)}. Give one axis that all its arrays have, or a tree of axes "
            "like the batch, which is a tuple if several arguments hold it."
        ) from error


def _unequal_rows_error(
    rows: dict[int, int], place_of: dict[int, Any], name_of: dict[int, str]
) -> ValueError:
    """Names two arrays that differ in their rows, and the sets of arguments that could be the batch."""
    first = next(iter(rows))
    other = next(i for i, n in rows.items() if n != rows[first])
    counts_at = {place: {n for i, n in rows.items() if place_of[i] == place} for place in place_of.values()}
    examples = []
    for n in dict.fromkeys(rows.values()):
        if fitting := tuple(place for place, counts in counts_at.items() if counts == {n}):
            examples.append(f"batch_argnums={fitting if len(fitting) > 1 else fitting[0]!r}")
    return ValueError(
        f"all arrays of the batch must have equally many rows, got {rows[first]} in argument {name_of[first]!r} and "
        f"{rows[other]} in argument {name_of[other]!r}. Give the batch arguments of its own and name them, as in "
        f"{' or '.join(examples) or 'batch_argnums=1'}; the others are replicated. If the rows lie along another axis "
        "than the first, name it by batch_axis=."
    )
