"""A call of a user's loss function with any arguments, as one worker makes it: on its rows, with its own random numbers."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import jaxprs_in_params
from jax.interpreters.partial_eval import dce_jaxpr

from pallas_kernels.workers._models.gradients import UNWEIGHTED
from pallas_kernels.workers._models.model import WHOLE, Changes, Rest, divided, divided_together
from pallas_kernels.workers._models.state import is_key, is_raw_key, own_key, own_keys
from scape_jax._step.arguments import Arguments


def _own_key(x: Any, number: jax.Array, jaxpr: Any, variable: Any) -> Any:
    """A constant of the jaxpr, with other bits for each number if it is a key."""
    if is_key(x) or (getattr(x, "ndim", 0) == 1 and is_raw_key(x) and _becomes_a_key(jaxpr, variable)):
        return own_key(x, number)
    return x


def _becomes_a_key(jaxpr: Any, variable: Any) -> bool:
    """Whether the numbers are used as a key, here or in a function that is called with them."""
    for eqn in jaxpr.eqns:
        for place in (i - len(eqn.invars) for i, x in enumerate(eqn.invars) if x is variable):
            called = (x for x in jaxprs_in_params(eqn.params) if len(x.invars) >= -place)
            if eqn.primitive.name == "random_wrap" or any(_becomes_a_key(x, x.invars[place]) for x in called):
                return True
            is_moved = eqn.primitive.name in ("reshard", "sharding_constraint", "pvary", "device_put")
            if is_moved and _becomes_a_key(jaxpr, eqn.outvars[place]):
                return True
    return False


@dataclasses.dataclass(eq=False)
class Plan:
    """What is fixed about a call, and what its trace has shown of the auxiliary values.

    Attributes:
      parts: micro-batches of all workers together.
      aux_tree: the structure of the auxiliary values.
      kinds: for each of them "mean", "sum" (a count), "same" (a whole number that does not depend on the batch), the
        dimension in which it has the batch's rows, or a list of itself if it is no array.
    """

    arguments: Arguments
    parts: int = 1
    aux_tree: Any = None
    kinds: Sequence[Any] = ()


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Call:
    """A `Rest` of everything but the trained parameters and the batch.

    Attributes:
      model, nodes: the rest of the model, and the other objects of flax.nnx.
      number: int32 (), of this micro-batch among those of all workers.
      shared: the other arrays.
    """

    model: Rest
    nodes: Rest
    number: Any
    shared: list[Any]
    plan: Plan = dataclasses.field(metadata={"static": True})

    @classmethod
    def of(cls, arguments: Arguments, wrt: Any) -> tuple[Any, "Call"]:
        """(the trained parameters, the call)"""
        modules = arguments.modules
        trained, rest = divided_together(modules, wrt) if modules else divided(arguments.model, wrt)
        nodes = divided_together(arguments.all("node"), False)[1] if arguments.all("node") else WHOLE
        return trained, cls(rest, nodes, None, arguments.all("shared"), Plan(arguments))

    def in_worker(self, worker: jax.Array, accumulate: int) -> "Call":
        model, nodes = own_keys((self.model, self.nodes), worker)
        return dataclasses.replace(self, model=model, nodes=nodes, number=worker * accumulate)

    def write(self) -> None:
        """Puts the state into the user's objects of flax.nnx."""
        self.model.write(self.plan.arguments.modules or self.plan.arguments.model, {})
        self.nodes.write(self.plan.arguments.all("node"), {})

    def run(
        self, loss_fn: Callable[..., Any], trained: Any, batch: list[Any], has_aux: bool
    ) -> tuple[jax.Array, dict[str, Any], Changes]:
        """As `Rest.run`. The auxiliary values are those that are averaged, and under UNWEIGHTED all others."""

        def traced(batch: list[Any]) -> tuple[Any, Any]:
            def fn(trained: Any, model: Rest, nodes: Rest, batch: list[Any]) -> Any:
                return self._run(loss_fn, has_aux, trained, model, nodes, batch)

            return jax.make_jaxpr(fn, return_shape=True)(trained, self.model, self.nodes, batch)

        # A trace shows the keys that the function has in its other arguments or closes over. Every micro-batch of every
        # worker would draw the same numbers from them.
        closed, like = traced(batch)
        given = jax.tree.leaves((trained, self.model, self.nodes, batch))
        results = _results(closed, range(len(closed.out_avals)), given, self.number)
        aux, loss, changes = jax.tree.structure(like).unflatten(results)

        arrays = [i for i, kind in enumerate(self.plan.kinds) if kind is None]
        kinds, aux = list(self.plan.kinds), [x if is_key(x) else jnp.asarray(x) for x in aux]
        reads = [
            functools.cache(functools.partial(_reads_last, closed.jaxpr, i, len(batch)))
            for i in range(len(aux))
        ]
        fixed = [
            i
            for i, x in enumerate(aux)
            if not x.ndim and jnp.issubdtype(x.dtype, jnp.number) and not reads[i]()
        ]
        doubled = aux
        if fixed or any(x.ndim for x in aux):
            twice = [jnp.concatenate([x, x]) for x in batch]
            of_twice, (doubled, *_) = traced(twice)
        if fixed:
            # A number that follows from shapes, such as that of the targets, goes on growing with the rows. Others stay.
            values = _results(of_twice, fixed, [*given[: -len(batch)], *twice], self.number)
            for i, x in zip(fixed, values, strict=True):
                aux[i] = jnp.where(x == aux[i], aux[i], aux[i] + (x - aux[i]) * (self.plan.parts - 1))
        for i, x, like, reads_batch in zip(arrays, aux, doubled, reads, strict=True):
            kinds[i] = _kind(x, like, reads_batch)
        self.plan.kinds = kinds
        means = [x for i, x in zip(arrays, aux, strict=True) if kinds[i] == "mean"]
        others = [x for i, x in zip(arrays, aux, strict=True) if kinds[i] != "mean"]
        changes = [*changes, self.number + 1, *[None] * len(self.shared)]
        return loss, {"means": means, UNWEIGHTED: others}, changes

    def _run(
        self,
        loss_fn: Callable[..., Any],
        has_aux: bool,
        trained: Any,
        model: Rest,
        nodes: Rest,
        batch: list[Any],
    ) -> tuple[list[jax.Array], jax.Array, Changes]:
        """(the arrays among the auxiliary values, loss, changes of model and nodes)"""
        aux: list[Any] = []
        of_nodes: Changes = []

        def with_both(joined: Any, objects: Any) -> Any:
            args, kwargs = self.plan.arguments.joined(joined, batch=batch, shared=self.shared, node=objects)
            result = loss_fn(*args, **kwargs)
            if not has_aux:
                return result
            if not isinstance(result, tuple | list) or len(result) != 2:
                raise TypeError(
                    f"with has_aux=True loss_fn must return (loss, aux), got {jax.tree.map(jnp.shape, result)}."
                )
            leaves, self.plan.aux_tree = jax.tree.flatten(result[1])
            leaves = [jnp.asarray(x) if type(x) in (int, float) else x for x in leaves]
            self.plan.kinds = [None if isinstance(x, jax.Array) else [x] for x in leaves]
            aux.extend(x for x in leaves if isinstance(x, jax.Array))
            return result[0]

        def with_model(joined: Any, _: Any) -> Any:
            loss, _, changes = nodes.run(lambda objects, _: with_both(joined, objects), {}, None, False)
            of_nodes.extend(changes)
            return loss

        loss, _, changes = model.run(with_model, trained, None, False)
        return aux, loss, [*changes, *of_nodes]


def _kind(x: Any, doubled: Any, reads_batch: Callable[[], bool]) -> Any:
    """See `Plan.kinds`. doubled: the same value for twice as many rows."""
    if x.shape == doubled.shape:
        if jnp.issubdtype(x.dtype, jnp.inexact):
            return "mean"
        if not reads_batch():
            return "same"
        if not is_key(x) and jnp.issubdtype(x.dtype, jnp.integer):
            return "sum"
    grown = [i for i, (n, m) in enumerate(zip(x.shape, doubled.shape, strict=False)) if n != m]
    if x.ndim != doubled.ndim or len(grown) != 1 or doubled.shape[grown[0]] != 2 * x.shape[grown[0]]:
        raise ValueError(
            f"an auxiliary value must be a mean, a count, or have a row for each example, got {x.dtype}{list(x.shape)} from "
            "each worker. Return its mean as a floating-point number, or leave it out."
        )
    return grown[0]


def _results(closed: Any, wanted: Sequence[int], args: list[Any], number: jax.Array) -> list[Any]:
    """Some results of a traced function, with the keys of this number."""
    jaxpr = closed.jaxpr
    consts = [_own_key(x, number, jaxpr, v) for x, v in zip(closed.consts, jaxpr.constvars, strict=True)]
    results = jax.core.eval_jaxpr(jaxpr, consts, *args)
    return [results[i] for i in wanted]  # XLA drops what only the others need


def _reads_last(jaxpr: Any, result: int, count: int) -> bool:
    """Whether a result depends on one of the last `count` arguments."""
    _, used = dce_jaxpr(jaxpr, [i == result for i in range(len(jaxpr.outvars))])
    return any(used[-count:])
