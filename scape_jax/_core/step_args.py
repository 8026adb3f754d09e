"""Declares the extra arguments that our steps pass to an optimizer's `update` and `apply`."""

from typing import Any, TypedDict

import jax

from _scape_common.adapters.look_ahead import Probe
from _scape_common.mesh.replica import Parts
from scape_jax._core.density import Level
from scape_jax._core.overlap import Overlap


class StepArgs(TypedDict, total=False):
    """Holds the keywords that we read. optax hands them to every transformation of a chain, with any of the user's own.

    Attributes:
      value: this worker's loss, which is averaged in the exchange.
      nonfinite: float32 (), 1 or 0, in place of a check of the gradients.
      level: what is known about this step's density, which spares the choice at run time.
      parts: the devices of this worker, if it spans several.
      overlap: when the exchange awaits its collectives.
      after: a value for which the published rule waits before it gathers its masks.
      probe: asks for the lengths of the pending steps, in place of an update.
      in_step: the context by which `make_train_step` reaches an optimizer through optax's wrappers.
    """

    value: jax.Array | None
    nonfinite: jax.Array | None
    level: Level
    parts: Parts | None
    overlap: Overlap
    after: jax.Array
    probe: Probe
    in_step: Any
