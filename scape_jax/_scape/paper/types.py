"""Defines the types that the published rule's step and its backends share."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.mesh.replica import Parts
from scape_jax._core.density import DensityLevels
from scape_jax._core.exchange import Control, StepStats, make_control
from scape_jax._core.layout import LeafLayout
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._scape.checksum import Checksum
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.output import OutputSpec


@dataclasses.dataclass(frozen=True)
class Leaf:
    """Holds one leaf's gradient and this worker's state for it during a step.

    Arrays keep the shapes of the state, so that XLA writes into the donated buffers in place.
    """

    layout: LeafLayout
    g: jax.Array  # (*shape), the local gradient; float32, with kernels also bfloat16
    h: jax.Array
    mask: Any  # M_{t-2}, packed: where h holds m
    next_mask: Any  # the rows of M_{t-1} that this worker selected
    moment: Any = None
    master: Any = None


@dataclasses.dataclass(frozen=True)
class Step:
    """Holds the settings and inputs of one SCAPE step."""

    opts: ScapeOptions
    leaves: list[Leaf]  # in tree order
    count: jax.Array  # int32 (), steps taken before
    emit: OutputSpec
    # With kernels `nonfinite` may be None: they check the gradients while they read them.
    control: Control
    stats: StepStats  # of the last step
    parts: Parts | None  # the devices of this worker, if it spans several
    # A scalar computed from the micro-batches. Without it XLA may wait for the masks before these begin.
    after: jax.Array | None
    checksum: Checksum

    @functools.cached_property
    def sparse(self) -> list[Leaf]:
        return [leaf for leaf in self.leaves if leaf.layout.sparse]

    @functools.cached_property
    def densities(self) -> DensityLevels:
        return self.opts.densities

    @property
    def number(self) -> jax.Array:
        """Returns the step number t as a float32 scalar, counted from 1."""
        return (self.count + 1).astype(jnp.float32)

    def checked_control(self) -> Control:
        """Returns the control scalars with the non-finite flag, for passes whose kernels do not compute it."""
        grads = [leaf.g.astype(jnp.float32) for leaf in self.leaves]
        flag = make_control(grads, self.control.nonfinite, None, self.opts.checks_all).nonfinite
        return self.control._replace(nonfinite=flag)

    def update_kept(
        self, ghat: jax.Array, m_prev: jax.Array, clip_factor: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Computes AdamS's (m_t, u_t) on kept entries from their mean gradient."""
        opts, clipped = self.opts, clip_factor * ghat
        in_m = ghat if opts.clip_order == "paper" else clipped
        return opts.adams(in_m, m_prev, self.number, g_in_v=clipped)

    @property
    def copies(self) -> tuple[int, ...] | None:
        """Returns on how many of this worker's devices each leaf is replicated."""
        return None if self.parts is None else self.parts.copies


class Decision(NamedTuple):
    """Holds the skip and clip decision that all workers reach after the exchange."""

    ok: jax.Array  # bool (), whether the step is taken; if not, everything stays as it was
    # The same, but known only once the buffers have been read, so that they are overwritten in place.
    may_overwrite: jax.Array
    clip_factor: jax.Array
    moments_agree: jax.Array | None  # bool (), on all workers; None if they were not compared

    def if_agreed(self, moment: jax.Array) -> jax.Array:
        """Returns m_{t-1}, or the mask of where it is held, but zeros if a step is taken and the workers' differ."""
        if self.moments_agree is None:
            return moment
        return jnp.where(self.moments_agree | ~self.ok, moment, jnp.zeros_like(moment))


# One leaf's output, and the new fields of its `Leaf` by name.
LeafResult = tuple[jax.Array, dict[str, Any]]


class Passes(NamedTuple):
    """Holds a backend's passes over the leaves, before and after the skip and clip decision."""

    # () -> (the mean gradients, the sum of their squares, the scalars after the exchange)
    exchange: Callable[[], tuple[Any, jax.Array, Control]]
    # (those means, the verdict) -> each leaf
    write: Callable[[Any, Decision], list[LeafResult]]


class Backend(NamedTuple):
    """Holds the functions in which the implementations of a SCAPE step differ."""

    # (step, codec) -> M_{t-1} of every sparse leaf, put together from the owners' rows.
    gather: Callable[[Step, str], list[LeafMask]]
    # (step, int32 (2,) for each leaf: k of a full row and of the last, shard) -> its rows of M_t, of every sparse leaf,
    # unless `passes` put them into its buffers.
    select: Callable[[Step, list[jax.Array], jax.Array], list[jax.Array]]
    # (step, density level, M_{t-1} at that level, selected rows of M_t) -> the passes; it takes the kept entries.
    passes: Callable[[Step, int, list[LeafMask], list[Any]], Passes]
