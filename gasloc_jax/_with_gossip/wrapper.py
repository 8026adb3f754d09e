"""Defines `with_gossip`, which uses a user's step as GASLoC's local step and a `Round` for the exchange."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from jax.sharding import NamedSharding

from _scape_common.typing import Filter, PyTree
from gasloc_jax._checks import check_integer, check_transformation
from gasloc_jax._round.inputs import resolve_local_steps
from gasloc_jax._with_gossip import state_args
from gasloc_jax._with_gossip.batch_args import (
    argument_names,
    array_spec,
    batch_specs,
    flatten_batch_args,
    place_value,
)
from gasloc_jax._with_gossip.flat_step import FlatStep, assemble_result
from gasloc_jax._with_gossip.jit_step import jit_local_step
from gasloc_jax._with_gossip.state_manager import StateManager


def with_gossip(
    step: Callable[..., Any], outer: optax.GradientTransformation, local_steps: int, *, wrt: Filter = None
) -> "GossipStep":
    """Runs your training step on independent workers, which exchange their parameters in every `local_steps`-th call.

    The workers lie along the outer optimizer's `axis_name`, on the mesh of `jax.set_mesh`, else on that of the state, else
    on all devices. Each takes the step on its own copy of the state and its rows of the batch. The parameters are those of
    `make_round` on the same batches, to rounding.

    Communicated: in every call the mean of the step's scalar results, and in an exchange what `outer` sends.

    Args:
      step: (*state, batch, ...) -> anything, jitted or not. It returns the trees of its state, and changes objects of
        flax.nnx in place. The first argument holds the parameters.
      outer: gasloc, nesterov_gossip or a baseline, with an axis_name; optax may wrap it.
      local_steps: H, the calls from one exchange to the next.
      wrt: what is exchanged of the first argument. For a module a filter of flax.nnx; None takes that of the nnx.Optimizer,
        else nnx.Param. For a tree the name or index of a part; None takes "params" if there is one, else the whole tree.
        Of an nnx.State only the nnx.Params count, or what a filter in this place selects.

    Returns:
      A step with the arguments and results of `step`. `init(*state)` gives every worker the state before the first call, and
      `mean(model)` returns the model to evaluate.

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


class GossipStep:
    """Runs a user's step on all workers, with periodic gossip. `with_gossip` creates it."""

    def __init__(self, step: Callable[..., Any], outer: Any, local_steps: int, wrt: Filter):
        self._step, self._outer, self._local_steps, self._wrt = step, outer, local_steps, wrt
        self._manager: StateManager | None = None
        self._programs: dict[Any, tuple[Any, list[NamedSharding]]] = {}

    def init(self, *state: Any) -> Any:
        """Gives each worker a copy of the step's state arguments, so that every array gets a leading axis W.

        Objects of flax.nnx are changed in place. The gossip's own state goes to the argument that holds the optimizer's. To
        resume a run, restore its checkpoint into what this returns. Communicates 8 bytes per parameter array and device.

        Args:
          state: all arguments that the step carries from call to call, equal on all processes.

        Returns:
          These arguments: one alone, several as a tuple.

        Raises:
          ValueError: an array is split over the workers' axis, the mesh lacks that axis, or as `Round.init`.
          TypeError: there is no argument, or a leaf is no array.
        """
        if not state:
            raise TypeError(
                "init must get the step's arguments before the batch, got none. Write step.init(state)."
            )
        if any(state_args.get_gossip_state(x) is not None for x in state):
            raise ValueError(
                "init must get the state of one worker, got that of all, which it has made before. Go on with it as it is, "
                "or start again from step.mean of each argument."
            )
        manager = StateManager(state, self._outer, self._wrt)
        leaves, gossip = manager.start(state)
        self._manager, self._programs = manager, {}
        args = manager.write_back(state, manager.structure, leaves, gossip)
        return args[0] if len(args) == 1 else tuple(args)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Takes one step on every worker, and exchanges in every `local_steps`-th call. The state is donated.

        Args:
          args, kwargs: the state as `init` or the last call left it, and then the rest. Of these, arrays are the batch of
            all workers, whose rows are split; numbers go to all, and of a key each worker gets its own.

        Returns:
          What the step returns. Scalars are the means over the workers, and other arrays are joined along their first axis.

        Raises:
          ValueError, TypeError: the state is another one, the batch does not divide, or the step communicates between
            workers or does not return its state. All before anything is compiled.
        """
        manager = self._require_manager()
        program, values, (structure, leaves, gossip, count) = self._prepare_call(args, kwargs)
        manager.wait(gossip.steps)
        leaves, steps, results = program(leaves, gossip.steps, values)
        gossip = gossip._replace(steps=steps)
        if (count + 1) % self._local_steps == 0:
            leaves, gossip = manager.exchange(leaves, gossip)
        manager.remember(leaves, gossip, count + 1)
        return assemble_result(results, manager.write_back(args[: manager.count], structure, leaves, gossip))

    def mean(self, part: PyTree) -> Any:
        """Averages a state argument, or a part of one, over the workers, which gives the model to evaluate or export.

        It has the type and the shapes that `init` got, and an nnx object is a new one. Leaves that are not floating-point
        come from worker 0. It communicates one all-reduce of `part`.

        Raises:
          ValueError: an array of it has no axis of workers.
        """
        manager, (structure, leaves) = self._require_manager(), state_args.split([part])
        for i, x in enumerate(leaves):
            if np.shape(x)[:1] != (manager.ops.num_workers,):
                raise ValueError(
                    f"mean must get a state of the {manager.ops.num_workers} workers, got shape {np.shape(x)} in argument "
                    f"{structure.names()[i]!r}. Pass what init or a step returned."
                )
        mean = manager.ops.mean(leaves)
        manager.wait(mean)
        return structure.join(mean)[0]

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Lowers the program of one call, without its exchange and without running it."""
        program, values, (_, leaves, gossip, _) = self._prepare_call(args, kwargs)
        return program.lower(leaves, gossip.steps, values)

    def _require_manager(self) -> StateManager:
        if self._manager is None:
            raise ValueError(
                "the workers have no state yet. Call state = step.init(state) first, with all arguments before the batch; "
                "also before a checkpoint is restored."
            )
        return self._manager

    def _prepare_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, list[Any], Any]:
        """Returns the jitted program for these arguments, the placed batch values, and the validated state."""
        manager = self._require_manager()
        given, values = flatten_batch_args(args[manager.count :], kwargs)
        structure, leaves, *_ = state = manager.read(args[: manager.count], values)
        key = (structure, given, *[(np.shape(x), array_spec(x)) for x in values])
        if key not in self._programs:
            step, mesh = FlatStep(self._step, structure, given), manager.ops.mesh
            jit_specs = step.jit_specs(manager.like, values)
            manager.check_specs(jit_specs[: len(leaves)])
            user_specs = [
                spec or array_spec(x) for spec, x in zip(jit_specs[len(leaves) :], values, strict=True)
            ]
            specs = batch_specs(values, argument_names(given, manager.count), user_specs, mesh, manager.axes)
            program = jit_local_step(step, mesh, manager.axes[0], [x.spec for x in manager.shardings], specs)
            self._programs[key] = program, [NamedSharding(mesh, spec) for spec in specs]
        program, shardings = self._programs[key]
        return program, list(map(place_value, values, shardings)), state
