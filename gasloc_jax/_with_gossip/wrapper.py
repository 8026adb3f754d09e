"""Defines `with_gossip`, which uses a user's step as GASLoC's local step and a `Round` for the exchange."""

import dataclasses
import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from jax.sharding import NamedSharding

from _scape_common.adapters.initial_params import check_same_batch
from _scape_common.checks import check_integer
from _scape_common.split.stages import Combination
from _scape_common.typing import Filter, PyTree
from gasloc_jax._checks import check_transformation
from gasloc_jax._round.inputs import resolve_local_steps
from gasloc_jax._with_gossip import state_args
from gasloc_jax._with_gossip.batch_args import (
    argument_names,
    batch_specs,
    flatten_batch_args,
    place_value,
    placement,
    trace_first_that_fits,
)
from gasloc_jax._with_gossip.dataflow import Roles
from gasloc_jax._with_gossip.flat_step import FlatStep, assemble_result, other_orders, unreturned_arrays
from gasloc_jax._with_gossip.jit_step import LocalProgram
from gasloc_jax._with_gossip.results import Statistics
from gasloc_jax._with_gossip.selection import AmbiguousStep
from gasloc_jax._with_gossip.state_manager import StateManager


def with_gossip(
    step: Callable[..., Any], outer: optax.GradientTransformation, local_steps: int, *, wrt: Filter = None
) -> GossipStep:
    """Runs your training step on independent workers, which exchange their parameters in every `local_steps`-th call.

    The workers lie along the outer optimizer's `axis_name`, on the mesh of `jax.set_mesh`, else on that of the state, else
    on all devices. Each takes the step on its own copy of the state and its rows of the batch. The parameters are those of
    `make_round` on the same batches, to rounding. Weights that you edit between rounds start the next round; within one,
    an edit counts as training. A worker drops a round that ends in NaN or infinity, and its EMA weights and statistics
    return to the start too, from a copy that checkpoints lack. SCAPE over a second Explicit axis makes a worker an island.

    Communicated: in an exchange what `outer` sends. In between, no process waits for another.

    Args:
      step: (*state, batch, ...) -> anything, jitted or not. It returns the trees of its state, and changes references and
        objects of flax.nnx in place. It need not return a frozen model.
      outer: gasloc, nesterov_gossip or a baseline, with an axis_name; optax may wrap it.
      local_steps: H, the calls from one exchange to the next.
      wrt: what is exchanged. None takes the arrays that the step differentiates and updates from their gradients, or their
        master weights. Otherwise it is a list of paths that begin with an argument's position, such as ["0/params", "1"];
        the name or index of a part of the first argument; or a filter of flax.nnx. Without it, a step that never calls
        jax.grad exchanges the parameters of its first argument, and `init` may allocate outer state for frozen weights,
        which are sent only if another value of the step's flags might train them.

    Returns:
      A step with the arguments and results of `step`. `init(*state)` gives every worker the state before the first call, and
      `mean(model)` returns the model to evaluate. After the first call, `print(step)` says what is exchanged.

      Rows, gradients and `loss[None]` among the results are concatenated, with each worker's own. If the step has a
      worker's batch size written in, integers that follow from the batch are added, and other scalars averaged.

    Raises:
      ValueError: `local_steps` is below 1, or not the number that `outer` is defined for.
      TypeError: `step` is not a function, or `outer` is not an optax transformation.

    Example:
      >>> import jax, jax.numpy as jnp, gasloc_jax
      >>> def train_step(w, x):
      ...     loss, grad = jax.value_and_grad(lambda w: jnp.mean((x @ w - 1) ** 2))(w)
      ...     return w - 0.1 * grad, loss
      >>> step = gasloc_jax.with_gossip(train_step, gasloc_jax.gasloc(axis_name="data"), local_steps=10)
      >>> w = step.init(jnp.zeros(4))
      >>> w, loss = step(w, jnp.ones((8 * jax.device_count(), 4)))
      >>> float(loss), step.mean(w).shape
      (1.0, (4,))
    """
    if not callable(step):
        raise TypeError(
            f"step must be your training step, a function of its state and a batch, got a {type(step).__name__}. Pass the "
            "function that your loop calls."
        )
    check_transformation("outer", outer, 'gasloc_jax.gasloc(axis_name="data")')
    check_integer("local_steps", local_steps, 1, "It is the number of calls between two exchanges.")
    wanted = getattr(outer, "local_steps", None)
    resolve_local_steps(local_steps, num_workers=1, held=local_steps, delay=0, wanted=wanted)
    return GossipStep(step, outer, int(local_steps), wrt)


class _Program(NamedTuple):
    """Holds a jitted local step, the shardings of its batch, the arrays that it only reads, and its results' kinds."""

    jitted: Any
    shardings: list[NamedSharding]
    constant: set[int]
    how: Sequence[Combination] = ()  # for each leaf of the results
    pooled: Sequence[int] = ()  # the positions of those that `pool_all` computes for all processes
    pool_all: Any = None

    def arguments(self, leaves: list[Any], steps: jax.Array, values: list[Any]) -> tuple[Any, ...]:
        donated = {i: x for i, x in enumerate(leaves) if i not in self.constant}
        kept = {i: leaves[i] for i in self.constant}
        return donated, steps, kept, list(map(place_value, values, self.shardings, strict=True))


_Trace = Callable[[FlatStep], tuple[_Program, Roles]]


class GossipStep:
    """Runs a user's step on all workers, with periodic gossip. `with_gossip` creates it."""

    def __init__(self, step: Callable[..., Any], outer: Any, local_steps: int, wrt: Filter):
        self._step, self._outer, self._local_steps, self._wrt = step, outer, local_steps, wrt
        self._manager: StateManager | None = None
        self._programs: dict[Any, _Program] = {}
        self._order: tuple[int, ...] = ()  # see `FlatStep`
        self._first: Roles | None = None  # of the first program, until that order is confirmed

    def __str__(self) -> str:
        if self._manager is None or not self._programs:
            return "A step with gossip. Its first call, or step.lower, determines which arrays are exchanged."
        return "\n".join(self._manager.describe())

    def init(self, *state: Any) -> Any:
        """Gives each worker a copy of the step's state arguments, so that every array gets a leading axis W.

        Objects of flax.nnx are changed in place. The gossip's own state goes to the argument that holds the optimizer's. To
        resume a run, restore its checkpoint into what this returns, which is abstract for a state of ShapeDtypeStructs or
        under `eval_shape`. Python numbers become arrays, unless Equinox keeps them static. Communicates 8 bytes per
        parameter array and device.

        Args:
          state: all arguments that the step carries from call to call, equal on all processes.

        Returns:
          These arguments: one alone, several as a tuple.

        Raises:
          ValueError: an array is split over the workers' axis, the mesh lacks that axis, or as `Round.init`.
          TypeError: there is no argument.
        """
        if not state:
            raise TypeError(
                "step.init got no arguments. Pass it those that the step takes before the batch, as in step.init(state)."
            )
        if any(state_args.get_gossip_state(x) is not None for x in state):
            raise ValueError(
                "step.init got a state that it has made before, which already holds all workers. Pass that state to the "
                "step, or start again from step.mean of each argument."
            )
        manager = StateManager(state, self._step, self._outer, self._wrt)
        leaves, gossip = manager.start(state)
        self._manager, self._programs = manager, {}
        self._statistics = Statistics(manager.ops.mesh, manager.axes[0])
        self._order, self._first = tuple(range(len(state))), None
        args = manager.write_back(state, manager.structure, leaves, gossip)
        return args[0] if len(args) == 1 else tuple(args)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Takes one step on every worker, and exchanges in every `local_steps`-th call. The state is donated.

        Args:
          args, kwargs: the state as `init` or the last call left it, and then the rest. Of these, arrays are the batch of
            all workers, whose rows are split; one that is replicated beside a sharded batch stays so. Numbers go to all, and
            of a key each worker gets its own. Place a time-major batch, or stacked micro-batches, by P(None, axis_name).

        Returns:
          What the step returns. Statistics of the batch, such as masked means, are those of this process's workers, and on
          several processes a sum can be read only through `all_reduce` or its attribute `local`. Other scalars are the
          workers' means. Other arrays, such as gradients, are concatenated over all workers.

        Raises:
          ValueError, TypeError: the state is another one, the batch does not divide, or the step communicates between
            workers, loops over the split axis, does not return its state or needs a `wrt`. All before anything is compiled.
        """
        manager = self._require_manager()
        program, values, (structure, leaves, gossip, count) = self._prepare_call(args, kwargs)
        if not manager.has_stepped:
            sharded = [x for x, sharding in zip(values, program.shardings, strict=True) if sharding.spec]
            check_same_batch(sharded, manager.ops.mesh)
        gossip = manager.before_step(leaves, gossip, count, starts_round=count % self._local_steps == 0)
        arguments = program.arguments(leaves, gossip.steps, values)
        changed, steps, results, pooled_terms = program.jitted(*arguments)
        leaves = [changed.get(i, x) for i, x in enumerate(leaves)]  # The program leaves out constant arrays.
        gossip = gossip._replace(steps=steps)
        if (count + 1) % self._local_steps == 0:
            leaves, gossip = manager.exchange(leaves, gossip)
        manager.remember(leaves, gossip, count + 1)
        # Other hosts' terms are fetched only if `all_reduce` asks for them.
        pool_all = functools.cache(lambda: jax.block_until_ready(program.pool_all(pooled_terms)))
        pooled = program.pooled if pooled_terms else ()
        results = self._statistics.remember(results, program.how, pooled, pool_all)
        return assemble_result(results, manager.write_back(args[: manager.count], structure, leaves, gossip))

    def all_reduce(self, results: PyTree) -> Any:
        """Combines results of the step, such as its metrics, over all processes, each by its kind. All must call it.

        Raises:
          ValueError: an array is not one that the step has returned.
        """
        self._require_manager()
        return self._statistics.across_processes(results)

    def consensus_distance(self, *state: Any) -> jax.Array:
        """Returns the root mean square distance of the workers' exchanged arrays from their mean, using one all-reduce.

        Args:
          state: the step's leading arguments, as the last call left them.
        """
        manager = self._require_manager()
        if not self._programs:
            raise ValueError(
                "the step's first call determines which arrays are exchanged. Take a step first."
            )
        _, leaves, gossip, _ = manager.read(state, [])
        return manager.consensus_distance(leaves, gossip)

    def mean(self, part: PyTree) -> Any:
        """Averages a state argument, or a part of one, over the workers, which gives the model to evaluate or export.

        It has the type and the shapes that `init` got, and an nnx object is a new one. Leaves that are not floating-point
        come from worker 0. It communicates one all-reduce of `part`.

        Raises:
          ValueError: an array of it has no axis of workers.
        """
        manager = self._require_manager()
        structure, leaves = state_args.split([part], numbers=range(sys.maxsize))  # All numbers are static.
        for i, x in enumerate(leaves):
            if np.shape(x)[:1] != (manager.ops.num_workers,):
                raise ValueError(
                    f"mean must get a state of the {manager.ops.num_workers} workers, got shape {np.shape(x)} in argument "
                    f"{structure.names()[i]!r}. Pass what init or a step returned."
                )
        mean = manager.ops.mean(leaves)
        manager.wait(mean)
        return state_args.join(structure, mean)[0]

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Lowers the program of one call, without its exchange and without running it."""
        program, values, (_, leaves, gossip, _) = self._prepare_call(args, kwargs)
        return program.jitted.lower(*program.arguments(leaves, gossip.steps, values))

    def _require_manager(self) -> StateManager:
        if self._manager is None:
            raise ValueError(
                "the workers have no state yet. Call state = step.init(state) first, with all arguments before the batch; "
                "also before a checkpoint is restored."
            )
        return self._manager

    def _prepare_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[_Program, list[Any], Any]:
        """Returns the program for these arguments, the batch's values, and the validated state."""
        manager = self._require_manager()
        batch, values = flatten_batch_args(args[manager.count :], kwargs)
        state = manager.read(args[: manager.count], values)
        structure, leaves, gossip, _ = state
        step = FlatStep(self._step, structure, batch, manager.holder, self._order)
        trace = functools.partial(self._trace, leaves=leaves, steps=gossip.steps, values=values)
        key = (structure, batch, *[(np.shape(x), placement(x)) for x in values])
        if self._first is not None and manager.has_stepped:
            self._check_order(step, self._first, manager.origins(structure, leaves), trace, key)
        if key not in self._programs:
            self._add_program(step, trace, key)
        return self._programs[key], values, state

    def _add_program(self, step: FlatStep, trace: _Trace, key: Any) -> None:
        """Traces the step and caches its program. If it is ambiguous, other orders of its results are tried."""
        # Flags are static arguments, other values of which may make the step train other arrays.
        manager, has_flags = self._require_manager(), bool(step.batch_structure.static)
        program, roles = trace(step)
        try:
            manager.add_program(roles, has_flags)
        except AmbiguousStep:
            # Once a program has run, the order is settled.
            orders = [] if self._programs else other_orders(step.structure, manager.like, manager.holder)
            traced = {order: trace(dataclasses.replace(step, order=order)) for order in orders}
            # In the right order, more arrays are computed from their own old values.
            carried = {order: new_roles.carried for order, (_, new_roles) in traced.items()}
            if max(carried.values(), default=0) <= roles.carried:
                raise
            order = max(carried, key=carried.__getitem__)
            program, roles = traced[order]
            manager.add_program(roles, has_flags)
            self._order = order
        if not self._programs:
            self._first = roles
        self._programs[key] = program

    def _check_order(
        self, step: FlatStep, first: Roles, origins: tuple[int, ...] | None, trace: _Trace, key: Any
    ) -> None:
        """Retraces the step if the user's loop passes the first call's results back in another order, given by `origins`.

        `first` are the roles in the first program. The order that computes more arrays from their own old values is kept.
        """
        manager = self._require_manager()
        order = step.order if origins is None else tuple(step.order[q] for q in origins)
        if order != step.order:
            program, roles = trace(dataclasses.replace(step, order=order))
            if roles.carried > first.carried:  # unlike a loop that swaps two models on purpose
                if manager.has_exchanged:
                    raise ValueError(
                        "the step returns arguments of equal shapes in another order than it takes them, so the first "
                        "call has exchanged the wrong ones. Return them in the order of the arguments, and start again."
                    )
                manager.forget_programs()
                manager.add_program(roles, bool(step.batch_structure.static))
                self._order, self._programs = order, {key: program}
        self._first = None

    def _trace(
        self, step: FlatStep, leaves: list[Any], steps: jax.Array, values: list[Any]
    ) -> tuple[_Program, Roles]:
        """Builds the program of a step, and finds what it does with the state."""
        manager = self._require_manager()
        mesh, jit_specs = manager.ops.mesh, step.jit_specs(manager.like, values)
        manager.check_specs(jit_specs[: len(leaves)])
        placed = list(map(placement, values, jit_specs[len(leaves) :], strict=True))
        names = argument_names(step.batch_structure, manager.count)

        def trace(specs: list[Any]) -> tuple[LocalProgram, _Program, Any]:
            local = LocalProgram(step, mesh, manager.axes[0], [x.spec for x in manager.shardings], specs)
            program = _Program(local.jit(), [NamedSharding(mesh, x) for x in specs], set())
            _, _, results, _ = program.jitted.trace(*program.arguments(leaves, steps, values)).out_info
            return local, program, results

        # Trace with the first sharding of the batch that the step accepts. State that it only reads is not donated.
        choices = batch_specs(values, names, placed, mesh, manager.axes)
        local, program, results = trace_first_that_fits(trace, choices, names)
        if constant := unreturned_arrays(step.structure, results):
            program = program._replace(jitted=local.jit(constant), constant=constant)
        order = sorted(range(len(local.how)), key=lambda i: isinstance(local.how[i], int))  # statistics first
        program = program._replace(
            how=[local.how[i] for i in order],
            pooled=[order.index(i) for i in local.pooled],
            pool_all=local.pooling.across_processes,
        )
        return program, manager.find_roles(*local.jaxpr)
