"""`with_gossip`: GASLoC for a loop of single steps. The user's step is the local step, and a `Round` does the exchange."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from jax.sharding import NamedSharding

from gasloc_jax._checks import check_transformation, check_whole_number
from gasloc_jax._round.inputs import steps_of_workers
from gasloc_jax._with_gossip import carried as _carried
from gasloc_jax._with_gossip.given import batch_specs, names_of, put, spec_of, split_given
from gasloc_jax._with_gossip.own_step import OwnStep, result_of
from gasloc_jax._with_gossip.step_program import step_program
from gasloc_jax._with_gossip.stepping import Stepping


def with_gossip(
    step: Callable[..., Any], outer: optax.GradientTransformation, local_steps: int, *, wrt: Any = None
) -> "GossipStep":
    """Your own training step on workers that train alone, and exchange their parameters in every `local_steps`-th call.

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
      TypeError: `step` is no function, or `outer` no optax transformation.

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
    check_whole_number("local_steps", local_steps, 1, "It is the number of calls between two exchanges.")
    wanted = getattr(outer, "local_steps", None)
    steps_of_workers(local_steps, num_workers=1, held=local_steps, delay=0, wanted=wanted)
    return GossipStep(step, outer, int(local_steps), wrt)


class GossipStep:
    """A step of all workers; made by `with_gossip`."""

    def __init__(self, step: Callable[..., Any], outer: Any, local_steps: int, wrt: Any):
        self._step, self._outer, self._local_steps, self._wrt = step, outer, local_steps, wrt
        self._began: Stepping | None = None
        self._programs: dict[Any, tuple[Any, list[NamedSharding]]] = {}

    def init(self, *state: Any) -> Any:
        """The step's first arguments, with a copy for each worker: every array gets a leading axis W.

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
        if any(_carried.gossip_of(x) is not None for x in state):
            raise ValueError(
                "init must get the state of one worker, got that of all, which it has made before. Go on with it as it is, "
                "or start again from step.mean of each argument."
            )
        began = Stepping(state, self._outer, self._wrt)
        leaves, gossip = began.start(state)
        self._began, self._programs = began, {}
        args = began.written(state, began.form, leaves, gossip)
        return args[0] if len(args) == 1 else tuple(args)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """One step on every worker, and in every `local_steps`-th call the exchange. The state is donated.

        Args:
          args, kwargs: the state as `init` or the last call left it, and then the rest. Of these, arrays are the batch of
            all workers, whose rows are split; numbers go to all, and of a key each worker gets its own.

        Returns:
          What the step returns. Scalars are the means over the workers, and other arrays are joined along their first axis.

        Raises:
          ValueError, TypeError: the state is another one, the batch does not divide, or the step communicates between
            workers or does not return its state. All before anything is compiled.
        """
        began = self._stepping()
        program, values, (form, leaves, gossip, count) = self._prepared(args, kwargs)
        began.wait(gossip.steps)
        leaves, steps, results = program(leaves, gossip.steps, values)
        gossip = gossip._replace(steps=steps)
        if (count + 1) % self._local_steps == 0:
            leaves, gossip = began.exchange(leaves, gossip)
        began.remember(leaves, gossip, count + 1)
        return result_of(results, began.written(args[: began.count], form, leaves, gossip))

    def mean(self, part: Any) -> Any:
        """The mean over the workers of one argument of the state, or of a part of one: the model to evaluate or export.

        It has the type and the shapes that `init` got; an object of flax.nnx is a new one. Of what is no floating-point
        array it has that of worker 0. Communicates one all-reduce of `part`.

        Raises:
          ValueError: an array of it has no axis of workers.
        """
        began, (form, leaves) = self._stepping(), _carried.split([part])
        for i, x in enumerate(leaves):
            if np.shape(x)[:1] != (began.spread.num_workers,):
                raise ValueError(
                    f"mean must get a state of the {began.spread.num_workers} workers, got shape {np.shape(x)} in argument "
                    f"{form.names()[i]!r}. Pass what init or a step returned."
                )
        mean = began.spread.mean(leaves)
        began.wait(mean)
        return form.join(mean)[0]

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """The program of a call without its exchange, before XLA compiles it. Nothing runs; arguments as for a call."""
        program, values, (_, leaves, gossip, _) = self._prepared(args, kwargs)
        return program.lower(leaves, gossip.steps, values)

    def _stepping(self) -> Stepping:
        if self._began is None:
            raise ValueError(
                "the workers have no state yet. Call state = step.init(state) first, with all arguments before the batch; "
                "also before a checkpoint is restored."
            )
        return self._began

    def _prepared(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, list[Any], Any]:
        """(the program for such arguments, those after the state on the devices, `Stepping.read` of the state)"""
        began = self._stepping()
        given, values = split_given(args[began.count :], kwargs)
        form, leaves, *_ = state = began.read(args[: began.count], values)
        kind = (form, given, *[(np.shape(x), spec_of(x)) for x in values])
        if kind not in self._programs:
            step, mesh = OwnStep(self._step, form, given), began.spread.mesh
            of_jit = step.specs_of_jit(began.like, values)
            began.check_specs(of_jit[: len(leaves)])
            own = [spec or spec_of(x) for spec, x in zip(of_jit[len(leaves) :], values, strict=True)]
            specs = batch_specs(values, names_of(given, began.count), own, mesh, began.axes)
            program = step_program(step, mesh, began.axes[0], [x.spec for x in began.shardings], specs)
            self._programs[kind] = program, [NamedSharding(mesh, spec) for spec in specs]
        program, shardings = self._programs[kind]
        return program, list(map(put, values, shardings)), state
