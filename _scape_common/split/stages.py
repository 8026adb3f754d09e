"""Runs a split loss on a worker in three stages: the counts, the forward and backward passes, and the results.

The passes communicate only for statistics of the batch, so that an exchange can usually overlap them.

A part is one worker's micro-batch. Counts are totals over the batch that the passes need, such as the number of targets, and
pending values are the parts' results that the last stage combines. `ById` is a dict of arrays with integer keys.
"""

import abc
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.adapters.micro_batches import scale_by_share, split_micro_batches
from _scape_common.adapters.model_state import broadcast_from
from _scape_common.collectives import low_latency
from _scape_common.mesh.axis import varying_marker
from _scape_common.mesh.shared_map import loop_over_workers
from _scape_common.split.evaluator import ById
from _scape_common.split.tracing import Program
from _scape_common.typing import Batch, PyTree

# How the parts' values are combined: "sum", "mean", "max", "min", "first", or the axis along which they are concatenated.
Combination = str | int


class Split(NamedTuple):
    """Says how a batch is split: over the workers along mesh axes of these sizes, and into micro-batches on each."""

    workers: dict[str, int]
    accumulate: int

    @property
    def axes(self) -> tuple[str, ...]:
        return tuple(self.workers)

    @property
    def num_workers(self) -> int:
        return math.prod(self.workers.values())

    @property
    def parts(self) -> int:
        return self.num_workers * self.accumulate

    def first_part(self) -> jax.Array:
        return (lax.axis_index(self.axes) if self.axes else jnp.int32(0)) * self.accumulate

    def map_micro_batches(self, fn: Callable[[Batch, jax.Array], Any], batch: Batch) -> Any:
        """Stacks `fn(micro-batch, its index among all parts)` over a worker's micro-batches."""
        if self.accumulate == 1:
            return jax.tree.map(lambda x: x[None], fn(batch, self.first_part()))
        parts = self.first_part() + jnp.arange(self.accumulate)
        return lax.map(lambda xs: fn(*xs), (split_micro_batches(batch, self.accumulate), parts))

    def combine(self, stacked: ById, how: dict[int, Combination]) -> ById:
        """Combines values that have an axis of micro-batches, over those and the workers. Sums share one all-reduce."""
        values = {i: _combine_micro_batches(x, how[i]) for i, x in stacked.items()}

        def of_kind(*kinds: str) -> ById:
            return {i: x for i, x in values.items() if how[i] in kinds}

        if self.num_workers > 1:
            values |= low_latency.psum(of_kind("sum", "mean"), self.axes)
            values |= lax.pmax(of_kind("max"), self.axes) | lax.pmin(of_kind("min"), self.axes)
            if firsts := of_kind("first"):
                values |= broadcast_from(firsts, lax.axis_index(self.axes) == 0, self.axes)
        values |= {i: x / self.parts for i, x in of_kind("mean").items()}
        return {
            i: x if x.dtype == stacked[i].dtype else x.astype(stacked[i].dtype) for i, x in values.items()
        }


def _combine_micro_batches(x: jax.Array, how: Combination) -> jax.Array:
    """Removes the leading axis of micro-batches. An int names the axis of rows along which they are concatenated."""
    if isinstance(how, int):
        return lax.collapse(jnp.moveaxis(x, 0, how), how, how + 2)
    if how == "first":
        return x[0]
    # Collectives take no booleans, and sums in 16 bits would lose counts.
    narrowest = jnp.float32 if jnp.issubdtype(x.dtype, jnp.inexact) else jnp.uint8
    x = x.astype(jnp.promote_types(x.dtype, narrowest))
    if how == "max":
        return x.max(0)
    if how == "min":
        return x.min(0)
    return x.sum(0, dtype=x.dtype)


class Passes(NamedTuple):
    """Holds a worker's results of the forward and backward passes.

    Attributes:
      loss, grads: their means over the workers are those of the global batch. They are float32 after several micro-batches.
      pending: what `finish` needs of each micro-batch.
      halfway: a value that is known after half of the micro-batches.
    """

    loss: jax.Array
    grads: Any
    pending: ById
    halfway: jax.Array


class SplitLoss(abc.ABC):
    """Runs a function ((trained, rest), batch) -> (loss, gradients of trained, other results) on one worker's rows.

    Its methods take `inputs`, which are `program.consts()` and then the model's leaves.

    Attributes:
      row_axes: for each leaf of the other results, the axis along which workers have different rows of it, or None.
    """

    def __init__(self, split: Split, model: PyTree, program: Program | None):
        self.split, self.program = split, program
        self._model = jax.tree.structure(model)
        self._results = jax.tree.structure(program.trace.like[2] if program else None)
        self.row_axes: list[int | None] = []

    def inputs(self, model: PyTree) -> list[Any]:
        return [*(self.program.consts() if self.program else ()), *jax.tree.leaves(model)]

    def trained(self, inputs: list[Any]) -> PyTree:
        trained, _ = self._unflatten_model(inputs)
        return trained

    def at_point(self, inputs: list[Any], point: PyTree) -> list[Any]:
        """Replaces the trained parameters by a worker's own, for the passes. `finish` needs the replicated ones."""
        _, untrained = self._unflatten_model(inputs)
        constants = inputs[: len(inputs) - self._model.num_leaves]
        return [*constants, *jax.tree.leaves((point, untrained))]

    @abc.abstractmethod
    def sum_counts(self, inputs: list[Any], batch: Batch, share: Any = None) -> Any:
        """Returns what the passes must know of the whole batch, such as its number of targets, and communicates that.

        `share` is this worker's `batch_weight` over the mean one, if the caller knows it already.
        """

    @abc.abstractmethod
    def _run_part(
        self, inputs: list[Any], counts: Any, batch: Batch, part: jax.Array
    ) -> tuple[Any, ById, Any]:
        """Returns (loss, gradients) of a micro-batch, what is pending of it, and its share of the worker's mean or None."""

    @abc.abstractmethod
    def finish(
        self, inputs: list[Any], counts: Any, pending: ById, loss: Any = None
    ) -> tuple[Any, list[Any]]:
        """Returns the mean of `loss` if it is given, and the leaves of the other results, with this worker's rows."""

    def differentiate(self, inputs: list[Any], counts: Any, batch: Batch, halves: bool = False) -> Passes:
        """Runs the passes on each micro-batch, holding the activations of one. With `halves`, each half has its own loop."""
        accumulate = loop_over_workers(functools.partial(self._accumulate, halves))
        return accumulate(inputs, counts, batch, self.split.first_part())

    def unflatten(self, leaves: Sequence[Any]) -> Any:
        """Returns the tree of the results from `finish`, after writing those that belong to references."""
        count = self._results.num_leaves
        references = self.program.trace.written if self.program else ()
        for reference, x in zip(references, leaves[count:], strict=True):
            reference[...] = x
        return self._results.unflatten(leaves[:count])

    def __call__(
        self, model: PyTree, batch: Batch, share: Any = None, point: PyTree = None
    ) -> tuple[jax.Array, Any, Any]:
        """Runs all stages, and returns the worker's loss and gradients at `point`, and the other results of all workers."""
        inputs = self.inputs(model)
        local = inputs if point is None else self.at_point(inputs, point)
        counts = self.sum_counts(local, batch, share)
        passes = self.differentiate(local, counts, batch)
        return passes.loss, passes.grads, self.unflatten(self.finish(inputs, counts, passes.pending)[1])

    def _unflatten_model(self, inputs: list[Any]) -> Any:
        return self._model.unflatten(inputs[len(inputs) - self._model.num_leaves :])

    def _accumulate(
        self, halves: bool, inputs: list[Any], counts: Any, batch: Batch, first: jax.Array
    ) -> Passes:
        """Averages loss and gradients over this worker's micro-batches, whose numbers begin at `first`.

        Each is weighted by its `share` if it has one, and its `pending` values are stacked for the later reductions. With
        `halves` it runs two scans, so that an overlapped exchange can wait for the first through `halfway`.
        """
        count = self.split.accumulate
        if count == 1:
            terms, pending, share = self._run_part(inputs, counts, batch, first)
            loss, grads = terms if share is None else scale_by_share(terms, share)
            return Passes(loss, grads, jax.tree.map(lambda x: x[None], pending), loss)
        micro = split_micro_batches(batch, count), first + jnp.arange(count)

        # Each term is scaled before it is added, since dividing after the loop would be one more pass over all gradients.
        def add_part(total: PyTree, xs: tuple[Batch, jax.Array]) -> Any:
            terms, pending, share = self._run_part(inputs, counts, *xs)
            terms = jax.tree.map(lambda x: x.astype(jnp.float32), terms)
            if share is None:
                terms = jax.tree.map(lambda x: x / count, terms)
            else:
                terms = scale_by_share(terms, share)
            return jax.tree.map(jnp.add, total, terms), pending

        zero_grads = jax.tree.map(lambda x: jnp.zeros_like(x, jnp.float32), self.trained(inputs))
        zeros = jax.tree.map(varying_marker(self.split.axes), (jnp.zeros((), jnp.float32), zero_grads))
        middle = count // 2 if halves else count
        total, pending = lax.scan(add_part, zeros, jax.tree.map(lambda x: x[:middle], micro))
        halfway, _ = total
        if halves:
            total, later = lax.scan(add_part, total, jax.tree.map(lambda x: x[middle:], micro))
            pending = jax.tree.map(lambda *both: jnp.concatenate(both), pending, later)
        loss, grads = total
        return Passes(loss, grads, pending, halfway)
