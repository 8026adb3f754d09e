"""Implements the exchange of `onebit`, a 1-bit reduce-scatter followed by a 1-bit all-gather.

`scape_jax.plain.onebit_step` has the equations and their notation.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.shared_code import split
from _scape_common.mesh.axis import AxisName
from scape_jax._core import collectives
from scape_jax._core.collectives import gather_from_owners, scatter_to_owners
from scape_jax._onebit.backend import Passes


@dataclasses.dataclass(frozen=True)
class BitExchange:
    """Holds the settings of the 1-bit exchange, and runs it."""

    row: int  # B, entries that are rotated together
    b1: Any  # decay of the momentum in each step
    momentum: Any  # mu
    axis_name: AxisName

    def send(
        self,
        turns: int,
        *,
        passes: Passes,
        grads: list[jax.Array],
        factor: jax.Array,
        residuals: list[jax.Array],
        m: jax.Array,
        local_flags: jax.Array,
        count: jax.Array,
        ok: jax.Array,
    ) -> tuple[list[jax.Array], jax.Array, list[jax.Array], jax.Array]:
        """Exchanges the signs of one in every `turns` rotated entries, and updates the residuals and the momentum.

        Args:
          turns: 1 / density.
          passes: the backend's kernels.
          grads, factor: this worker's gradients, and the factor that clips them.
          residuals: r^n of each leaf, rotated; whole rows of B in any shape.
          m: the momentum of the rows that this worker owns, likewise.
          local_flags: uint32 (W, n), packed bits for the rows and columns that have a gradient on this worker.
          count: int32 (), steps taken before.
          ok: bool (), whether the step is taken; if not, residuals and momentum stay.

        Returns:
          (new residuals, new momentum, the signs of each leaf's update, the flags or-ed over all workers).
        """
        num_workers = collectives.axis_size(self.axis_name)
        residual_rows, m_rows = jax.tree.map(lambda x: x.reshape(-1, self.row), (residuals, m))
        rows = [len(x) for x in residual_rows]
        encode = functools.partial(passes.encode, k=self.row // turns)
        encoded = [
            encode(r, g, factor, self.b1, count, ok) for r, g in zip(residual_rows, grads, strict=True)
        ]

        # Each worker receives all messages for the rows that it owns, and combines them with its momentum.
        padding = len(m_rows) * num_workers - sum(rows)
        words = jnp.pad(jnp.concatenate([message for _, message in encoded]), ((0, padding), (0, 0)))
        received, owned_flags = scatter_to_owners(words.reshape(num_workers, -1), local_flags, self.axis_name)
        received = received.reshape(num_workers, len(m_rows), -1)
        # Between two turns of an entry its momentum decays as often as that of an entry sent in every step.
        new_m, signs = passes.combine(m_rows, received, self.b1**turns, self.momentum, count, ok)

        gathered, all_flags = gather_from_owners(signs.reshape(-1), owned_flags, self.axis_name)
        per_leaf = split(gathered.reshape(-1, signs.shape[1])[: sum(rows)], rows)
        steps = [passes.decode(x, count, row=self.row) for x in per_leaf]
        new_residuals = [new.reshape(old.shape) for (new, _), old in zip(encoded, residuals, strict=True)]
        return new_residuals, new_m.reshape(m.shape), steps, all_flags
