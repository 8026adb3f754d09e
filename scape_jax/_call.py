"""A call of a user's loss function with any arguments, as one worker makes it: on its rows, with its own random numbers."""

import dataclasses
import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import jaxprs_in_params
from jax.interpreters.partial_eval import dce_jaxpr

from pallas_kernels.workers.gradients import UNWEIGHTED
from pallas_kernels.workers.model import WHOLE, Changes, Rest, divided, held
from pallas_kernels.workers.state import is_key, own_keys
from pallas_kernels.workers.trees import path_name

Role = Literal["batch", "shared", "node", "static"]


@dataclasses.dataclass(frozen=True)
class Arguments:
    """The arguments of a call, taken apart.

    Attributes:
      model: the argument that is differentiated, and `at`, its place.
      treedef, leaves, roles: all others. Arrays are rows of the batch or shared by the workers; nodes are objects of
        flax.nnx, whose state the call may change.
      batch_places: of the arguments that hold the batch.
    """

    model: Any
    at: int
    treedef: Any
    leaves: list[Any]
    roles: list[Role]
    batch_places: list[Any]

    @classmethod
    def of(
        cls, args: tuple[Any, ...], kwargs: dict[str, Any], at: int, batch_argnums: Sequence[Any] | None
    ) -> "Arguments":
        """Raises ValueError unless there is a batch, with equally many rows in all its arrays."""
        if not 0 <= at < len(args):
            raise ValueError(
                f"argnums must be the place of one of the {len(args)} positional arguments, got {at}."
            )
        others = (args[:at] + (None,) + args[at + 1 :], kwargs)
        flat, treedef = jax.tree.flatten_with_path(others, is_leaf=_is_node)
        places = [path[1].idx if path[0].idx == 0 else path[1].key for path, _ in flat]
        roles = [
            _role(x, batch_argnums is None or place in batch_argnums)
            for place, (_, x) in zip(places, flat, strict=True)
        ]
        rows = [
            (place, path, len(x))
            for place, (path, x), role in zip(places, flat, roles, strict=True)
            if role == "batch"
        ]
        if not rows:
            raise ValueError(
                "the batch must be an argument of the loss function, so that each worker gets its own rows, got no array "
                "beside the parameters. Write `def loss_fn(params, batch)`, and call the result of value_and_grad with both."
            )
        if other := next((row for row in rows if row[2] != rows[0][2]), None):
            found = " and ".join(
                f"{n} in argument {path_name(path[1:])!r}" for _, path, n in (rows[0], other)
            )
            raise ValueError(
                f"all arrays of the batch must have equally many rows, got {found}. Name the arguments that hold the batch, "
                f"as in batch_argnums={rows[-1][0]!r}; every worker gets the others whole."
            )
        batch_places = list(dict.fromkeys(place for place, *_ in rows))
        return cls(args[at], at, treedef, [x for _, x in flat], roles, batch_places)

    def all(self, role: Role) -> list[Any]:
        return [x for x, its in zip(self.leaves, self.roles, strict=True) if its == role]

    def joined(self, model: Any, **by_role: list[Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """(args, kwargs) with other values for these roles."""
        waiting = {role: iter(values) for role, values in by_role.items()}
        leaves = [
            next(waiting[role]) if role in waiting else x
            for x, role in zip(self.leaves, self.roles, strict=True)
        ]
        args, kwargs = self.treedef.unflatten(leaves)
        return (*args[: self.at], model, *args[self.at + 1 :]), kwargs

    def weight(self, batch_weight: Callable[..., Any], batch: list[Any]) -> Any:
        """`batch_weight` of the arguments that hold the batch."""
        args, kwargs = self.joined(None, batch=batch)
        return batch_weight(*(kwargs[p] if isinstance(p, str) else args[p] for p in self.batch_places))


def _is_node(x: Any) -> bool:
    nnx = sys.modules.get("flax.nnx")
    return nnx is not None and isinstance(x, nnx.Pytree)


def _is_raw_key(x: Any) -> bool:
    """Whether it looks like a key of jax.random.PRNGKey."""
    return x.dtype == jnp.uint32 and x.shape == jax.eval_shape(lambda: jax.random.PRNGKey(0)).shape


def _role(x: Any, may_be_batch: bool) -> Role:
    if _is_node(x):
        return "node"
    if not isinstance(x, jax.Array | np.ndarray):
        return "static"
    return "batch" if may_be_batch and x.ndim and not _is_raw_key(x) else "shared"


def _own_key(x: Any, number: jax.Array, jaxpr: Any, variable: Any) -> Any:
    """A constant of the jaxpr, with other bits for each number if it is a key."""
    if is_key(x):
        return own_keys(x, number)
    if getattr(x, "ndim", 0) == 1 and _is_raw_key(x) and _becomes_a_key(jaxpr, variable):
        return jax.random.key_data(own_keys(jax.random.wrap_key_data(x), number))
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
      aux_tree: their structure.
      kinds: for each of them "mean", "sum" (a count), "same" (a whole number that does not depend on the batch), the
        dimension in which it has the batch's rows, or a list of itself if it is no array.
    """

    arguments: Arguments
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
        trained, rest = divided(arguments.model, wrt)
        nodes = held(arguments.all("node")) if arguments.all("node") else WHOLE
        return trained, cls(rest, nodes, None, arguments.all("shared"), Plan(arguments))

    def in_worker(self, worker: jax.Array, accumulate: int) -> "Call":
        model, nodes = own_keys((self.model, self.nodes), worker)
        return dataclasses.replace(self, model=model, nodes=nodes, number=worker * accumulate)

    def write(self) -> None:
        """Puts the state into the user's objects of flax.nnx."""
        self.model.write(self.plan.arguments.model, {})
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
        constants = zip(closed.consts, closed.jaxpr.constvars, strict=True)
        consts = [_own_key(x, self.number, closed.jaxpr, variable) for x, variable in constants]
        given = jax.tree.leaves((trained, self.model, self.nodes, batch))
        aux, loss, changes = jax.tree.structure(like).unflatten(
            jax.core.eval_jaxpr(closed.jaxpr, consts, *given)
        )

        arrays = [i for i, kind in enumerate(self.plan.kinds) if kind is None]
        kinds, doubled = list(self.plan.kinds), aux
        if any(x.ndim for x in aux):
            doubled = traced([jnp.concatenate([x, x]) for x in batch])[1][0]
        for number, (i, x, twice) in enumerate(zip(arrays, aux, doubled, strict=True)):
            kinds[i] = _kind(x, twice, functools.partial(_reads_last, closed.jaxpr, number, len(batch)))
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


def _reads_last(jaxpr: Any, result: int, count: int) -> bool:
    """Whether a result depends on one of the last `count` arguments."""
    _, used = dce_jaxpr(jaxpr, [i == result for i in range(len(jaxpr.outvars))])
    return any(used[-count:])
