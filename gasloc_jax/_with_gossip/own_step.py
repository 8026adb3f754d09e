"""A user's step as a function of lists of arrays, whatever its arguments are and however it returns them."""

import dataclasses
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.adapters.flatten import Structure, is_array, is_nnx_object
from _scape_common.adapters.model_state import is_key
from gasloc_jax._round.worker_round import check_same_types
from gasloc_jax._with_gossip.carried import children_of, split


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Returned:
    """Stands in the result of a step where it returns its argument of this position."""

    position: int


@dataclasses.dataclass(frozen=True)
class OwnStep:
    """A user's step, for one form of its arguments."""

    step: Callable[..., Any]
    form: Structure
    given: Structure

    def __call__(self, leaves: Sequence[Any], values: Sequence[Any]) -> tuple[list[Any], Any]:
        """(new arrays of the state, the step's result with `Returned` in place of its state), inside a trace.

        Raises:
          TypeError: the step does not return its state, or changes its shapes.
        """
        state, (args, kwargs) = self.form.join(leaves), self.given.join(values)
        state, result = _returned(state, self.step(*state, *args, **kwargs))
        form, found = split(state)
        # Variables that the call has added to a module, such as intermediate values, stay inside.
        before = dict(zip(self.form.names(), leaves, strict=True))
        after = {name: x for name, x in zip(form.names(), found, strict=True) if name in before}
        after = {name: x if is_key(x) else jnp.asarray(x) for name, x in after.items()}
        check_same_types("arguments", before, after)
        return [after[name] for name in before], result

    def specs_of_jit(self, leaves: Sequence[Any], values: Sequence[Any]) -> list[PartitionSpec | None]:
        """For each array, of the state and then of the rest, where the step's own jit puts it; None if it does not say."""
        specs: list[PartitionSpec | None] = [None] * (len(leaves) + len(values))
        if not isinstance(self.step, jax.stages.Wrapped):
            return specs
        try:
            with warnings.catch_warnings(action="ignore"):  # they would be about a program that never runs
                jaxpr = jax.make_jaxpr(lambda *args: self(*args)[0])(leaves, values).jaxpr
        except NameError:  # a collective over the workers, which its program refuses with a better message
            return specs
        positions = {id(x): i for xs in (jaxpr.invars, jaxpr.outvars) for i, x in enumerate(xs)}
        for eqn in jaxpr.eqns:
            for xs, key in ((eqn.invars, "in_shardings"), (eqn.outvars, "out_shardings")):
                for x, sharding in zip(xs, eqn.params.get(key, ()), strict=False):
                    if id(x) in positions and isinstance(sharding, NamedSharding):
                        specs[positions[id(x)]] = sharding.spec
        return specs

    def without_jit(self) -> "OwnStep":
        """The same without the step's own jit, whose shardings may name the workers' axis, which a worker does not see."""
        if not isinstance(self.step, jax.stages.Wrapped):
            return self
        return dataclasses.replace(self, step=getattr(self.step, "__wrapped__", self.step))


def result_of(parts: tuple[Any, Any], state: Sequence[Any]) -> Any:
    """What the user's step returns, from the two parts that its program gives and the new state."""

    def one(scalar: Any, other: Any) -> Any:
        if isinstance(scalar, Returned):
            return state[scalar.position]
        return other if scalar is None else scalar

    return jax.tree.map(one, *parts, is_leaf=lambda x: x is None or isinstance(x, Returned))


def _returned(state: list[Any], result: Any) -> tuple[list[Any], Any]:
    """(the state after the step, the result without it). Each argument is the first part of the result that is like it."""
    is_whole = any(_is_like(result, x) for x in state)
    found, treedef = children_of([result] if is_whole else result)
    parts, new = [x for _, x in found], list(state)
    for position, old in enumerate(state):
        like = [i for i, x in enumerate(parts) if _is_like(x, old)]
        # A counter and a loss have one structure. Where none has the types too, a later error names the leaf that changed.
        like.sort(key=lambda i: not is_nnx_object(old) and _types(parts[i]) != _types(old))
        if not is_nnx_object(old):
            _check_told_apart(old, position, [parts[i] for i in like], state[position:])
        if like:
            new[position], parts[like[0]] = parts[like[0]], Returned(position)
        elif not is_nnx_object(old):
            raise TypeError(
                f"the step must return each argument that was given to step.init, but no part of its result has the "
                f"structure of argument {position}, a {type(old).__name__}. Return it, as in `return state, loss`."
            )
    return new, parts[0] if is_whole else treedef.unflatten(parts)


def _check_told_apart(old: Any, position: int, like: list[Any], waiting: list[Any]) -> None:
    """Raises TypeError if more results look like an argument than there are such arguments still `waiting` for theirs."""
    count = lambda trees: sum(_is_like(x, old) and _types(x) == _types(old) for x in trees)  # noqa: E731
    if count(like) > count(waiting):
        raise TypeError(
            f"the step's result must show which part is its argument {position}, but several have its structure and shapes. "
            'Put those that are no state into a dict, as in `return state, {"loss": loss}`.'
        )


def _is_like(x: Any, old: Any) -> bool:
    if is_nnx_object(x) or is_nnx_object(old):
        return type(x) is type(old)
    return jax.tree.structure(x) == jax.tree.structure(old)


def _types(tree: Any) -> list[Any]:
    return [(x.shape, x.dtype) if is_array(x) else x for x in jax.tree.leaves(tree)]
