"""The programs of a step: one that chooses among the densities of the warm-up, and a faster one for the final density."""

from collections.abc import Callable
from typing import Any

import jax

from scape_jax._core.density import WARM_UP, Level
from scape_jax._core.exchange import communicating_states
from scape_jax._step.ahead import Ahead


class Programs:
    """Makes programs when they are first needed, and knows which one a state needs.

    Args:
      tx: the optimizer.
      make: what is known of the density of its steps -> the jitted program.

    Attributes:
      made: the programs by their level.
      steps_taken: steps that the last state has behind it; counted on the host, and read from states of others until the
        density is final.
    """

    def __init__(self, tx: Any, make: Callable[[Level], Any]):
        self._final, self._final_count = getattr(tx, "final_level", 0), getattr(tx, "final_count", 0)
        self._make = make
        self.made: dict[Level, Any] = {}
        self.steps_taken = 0
        self._ahead: dict[Level, Ahead] = {}  # those that are being compiled in the background
        self._last_count: Any = None
        self._steady = False

    def run(self, params: Any, opt_state: Any, *rest: Any) -> Any:
        """A step from this state, by the program that it needs."""
        level = self.level(opt_state)
        if level not in self.made:
            self.made[level] = self._make(level)
        if level in self._ahead:
            self._ahead.pop(level).wait()
        results = self.made[level](params, opt_state, *rest)
        self._last_count = _count(results[1])
        self.steps_taken += 1
        return results

    def compile_ahead(
        self, arguments: tuple[Any, ...], steps: int | None, on_wait: Callable[[], Any] | None
    ) -> bool:
        """See `TrainStep.compile_ahead`; arguments: those of `run`."""
        final = self._final
        if final == 0 or final in self.made or self.level(arguments[1]) == final:
            return False
        if steps is not None and self.steps_taken + steps <= self._final_count:
            return False
        self.made[final] = self._make(final)
        self._ahead[final] = Ahead(self.made[final], arguments, on_wait)
        return True

    def level(self, opt_state: Any) -> Level:
        """The final density level once it is reached. Before that the program chooses the level by the step count.

        After that point the program has no conditional, and no step reads from the device: a state that this object returned
        itself is known to be past it.
        """
        if self._final == 0 or any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(opt_state)):
            return None
        count = _count(opt_state)
        if not (self._steady and count is self._last_count):
            self.steps_taken = min(map(int, _counts(opt_state)))
            self._steady = self.steps_taken >= self._final_count
        if self._steady:
            return self._final
        # Of several optimizers, one may be at its final density before the others.
        return WARM_UP if len(_counts(opt_state)) == 1 else None


def _counts(opt_state: Any) -> list[Any]:
    """The steps taken by each optimizer in the state."""
    return [state.count for state in communicating_states(opt_state) if "count" in state._fields]


def _count(opt_state: Any) -> Any:
    return next(iter(_counts(opt_state)), None)
