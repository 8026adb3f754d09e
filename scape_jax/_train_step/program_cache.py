"""Caches a step's two programs, one for the density warm-up and a faster one for the final density."""

from collections.abc import Callable
from typing import Any

import jax

from _scape_common.typing import OptState, Params
from scape_jax._core.density import WARM_UP, Level
from scape_jax._core.exchange import communicating_states
from scape_jax._train_step.background_compile import BackgroundCompilation


class ProgramCache:
    """Builds jitted steps on demand, and selects the one for the density level of an optimizer state.

    Args:
      tx: the optimizer.
      make: builds the jitted step for a density level.
      platform: of the devices.

    Attributes:
      made: the programs by their level.
      steps_taken: the step count of the last state. It is tracked on the host, and read from the device for an unknown state
        or during the warm-up.
    """

    def __init__(self, tx: Any, make: Callable[[Level], Any], platform: str):
        self._final, self._final_count = tx.final_level, tx.final_count
        if platform == "cpu" and tx.loops:
            self._final = 0
        self._make = make
        self.made: dict[Level, Any] = {}
        self.steps_taken = 0
        self._background_compilations: dict[Level, BackgroundCompilation] = {}
        self._last_count: Any = None
        self._steady = False

    def run(self, params: Params, opt_state: OptState, *rest: Any) -> Any:
        """Takes one step with the program for this state's density level."""
        level = self.level(opt_state)
        if level not in self.made:
            self.made[level] = self._make(level)
        if level in self._background_compilations:
            self._background_compilations.pop(level).wait()
        results = self.made[level](params, opt_state, *rest)
        self._last_count = _first_step_count(results[1])
        self.steps_taken += 1
        return results

    def compile_ahead(
        self, arguments: tuple[Any, ...], steps: int | None, on_wait: Callable[[], Any] | None
    ) -> bool:
        """Starts compiling the final density's program if the next `steps` steps need it, and returns whether it did."""
        final = self._final
        if final == 0 or final in self.made or self.level(arguments[1]) == final:  # no program is missing
            return False
        if steps is not None and self.steps_taken + steps <= self._final_count:
            return False
        self.made[final] = self._make(final)
        self._background_compilations[final] = BackgroundCompilation(self.made[final], arguments, on_wait)
        return True

    def level(self, opt_state: OptState) -> Level:
        """Returns what the program for this state may assume about the density, and updates `steps_taken`.

        That is the final level's index once it is reached, `WARM_UP` before, or None if the program must find out itself.
        """
        # Without a warm-up the step count is not needed. Under a trace, it cannot be read.
        if self._final_count == 0 or any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(opt_state)):
            return None
        count = _first_step_count(opt_state)
        # Reading the count waits for the device. After the warm-up, the state that `run` returned last needs no reading.
        if not (self._steady and count is self._last_count):
            self.steps_taken = min(map(int, _step_counts(opt_state)))
            self._steady = self.steps_taken >= self._final_count
        if self._final == 0:  # one program serves the whole warm-up too
            return None
        if self._steady:
            return self._final
        # Of several optimizers, one may be at its final density before the others.
        return WARM_UP if len(_step_counts(opt_state)) == 1 else None


def _step_counts(opt_state: OptState) -> list[Any]:
    """Returns the step count of each communicating optimizer in the state."""
    return [state.count for state in communicating_states(opt_state) if "count" in state._fields]


def _first_step_count(opt_state: OptState) -> Any:
    return next(iter(_step_counts(opt_state)), None)
