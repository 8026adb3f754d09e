"""Checks that a function that cuts its rows into chunks would give the same results for other chunks.

Rows are the examples of the batch, and `x.axis` is the axis on which a value has them. A part, which is one worker's
micro-batch, cuts its own rows, so its chunks are not the batch's. That is right if every chunk gets the same operations, and
their results are only added up or put together again.

A value `is_cut` where the rows are sliced or reshaped into chunks. From there on each value has a `Share`, with a term for
each chunk that it depends on, until all chunks have been combined. `chunked` are the inputs that have a share, and a share's
`kind` is "sum", "max" or "min" once the chunk's rows are reduced. A value's readers are the values computed directly from
it, and its `cycles` say how often its row axis runs through the batch. GROUPS and SLICES are error texts.
"""

import collections
import math
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, NamedTuple

from _scape_common.split.chunk_slices import chunk_of
from _scape_common.split.control_flow import ACCUMULATING
from _scape_common.split.graph import OWN_ROW, Bind, Nested, Op, Scan, Value, While, reachable
from _scape_common.split.liveness import Liveness, refusal
from _scape_common.split.primitives import RULES, Kind
from _scape_common.split.row_indices import COPIES, MOVES
from _scape_common.split.row_rules import GROUPS, SLICES

_SCANS_ROWS = "carries a state from row to row, as a recurrent network does if time is taken for the rows"
_STACKED = "all chunks, along the first axis"


class Term(NamedTuple):
    """Stands for the `operations` on one of `num_chunks`: its number, the `Scan` whose iteration has it, or _STACKED."""

    operations: Hashable
    chunk: Any
    num_chunks: int


class Share(NamedTuple):
    """Says that a value follows from one chunk's rows, or with a `kind` that it adds up reductions of chunks."""

    terms: tuple[Term, ...]
    kind: Kind | None = None


def check_chunks(liveness: Liveness, results: Sequence[Value]) -> bool:
    """Returns whether `results` come from chunks. Raises SplitError unless they are the same for any chunks."""
    needed = reachable(results, lambda x: x.inputs)
    if not any(x.is_cut for x in needed):
        return False
    chunks = _Chunks(liveness, needed)
    for x in results:
        # A result that still has a share depends on how the rows were cut. The error names the first cut.
        if x in chunks.shares:
            cut = min((y for y in reachable([x], lambda y: y.inputs) if y.is_cut), key=lambda y: y.id)
            raise refusal(cut, _why_cut(cut))
    return True


class _Chunks:
    """Finds the `shares` of the values `needed`. Those that have none are the same for any chunks."""

    def __init__(self, liveness: Liveness, needed: set[Value]):
        self._graph, self._needed = liveness.graph, needed
        self._ops = {x: op for op in _all_ops(self._graph.ops) for x in op.outputs}
        scans = {op for op in self._ops.values() if isinstance(op, Scan)}
        self._loops = {x: op for op in scans for x in (*op.carries, *op.slices)}
        self._chunked = {self._loops[x] for x in needed if x.is_cut and x in self._loops}
        # Values that come from the same operations get the same number, whichever chunk they have.
        self._numbering: dict[Hashable, int] = {}
        self._operations: dict[Value, int] = {}
        self.shares: dict[Value, Share] = {}
        self._find_shares()
        for loop in self._chunked:
            self._check_loop(loop, liveness)
        self._check_backward(liveness)

    def _find_shares(self) -> None:
        """Fills `shares` by iterating to a fixed point, since a loop carries them back to earlier values."""
        num_found = None
        while num_found != len(self.shares):
            num_found = len(self.shares)
            for x in (x for x in self._graph.values if x in self._needed):
                self._operations[x] = self._numbering.setdefault(self._describe(x), len(self._numbering))
                if (share := self._follow(x)) and share.terms:
                    self.shares[x] = share

    def _describe(self, x: Value) -> Hashable:
        """Returns what is equal for two values only if they come from the same operations, on whichever chunk."""
        op = self._ops.get(x)
        if x.constant is not None:
            return str(x.aval), *(c.tobytes() for c in x.constant)
        if isinstance(op, While) or not (op or x.inputs):  # An argument or a while loop equals only itself.
            return x.id
        if self._draws(x):  # Each chunk may have its own key.
            return x.name, str(x.aval), *(self._operations[y] for y in x.inputs[1:])
        if (axis := self._cut_axis(x)) is not None and op:
            starts = op.eqn.params.get("start_indices", ())
            # After the operand comes a start for each axis. That along the cut only says which chunk it is.
            others = [self._operations[y] for i, y in enumerate(x.inputs) if i != 1 + axis]
            return "chunk", str(x.aval), starts[:axis], starts[axis + 1 :], *others
        sources = op.inner if isinstance(op, Nested) else x.inputs
        inputs = [y for y in sources if y.id < x.id]  # A carry also has a later value as an input.
        place = (op.outputs.index(x), str(op.eqn.params)) if isinstance(op, Bind | Nested) else ()
        return x.name, *place, *map(self._operations.get, inputs)

    def _draws(self, x: Value) -> bool:
        return isinstance(op := self._ops.get(x), Bind) and op.draws == "part"

    def _chunks_of(self, x: Value) -> set[Any]:
        return {term.chunk for term in self.shares[x].terms} if x in self.shares else set()

    def _cut_axis(self, x: Value) -> int | None:
        """Returns the axis along which a slice cuts the rows, or a stack of chunks, if `x` is such a slice."""
        if x.name not in ("slice", "dynamic_slice", "split", "unstack"):
            return None
        operand = x.inputs[0]
        if x.is_cut:
            return operand.axis
        if self._chunks_of(operand) != {_STACKED}:
            return None
        is_first = self._ops[x].eqn.params["axis"] == 0 if x.name == "unstack" else x.aval.shape[0] == 1
        return 0 if is_first else None

    def _follow(self, x: Value) -> Share | None:
        """Returns the share of a value, from those of its inputs. Raises SplitError if it tells the chunks apart."""
        loop, op = self._loops.get(x), self._ops.get(x)
        is_last_carry = isinstance(op, Scan) and x.inputs[0] in op.carries
        inputs = x.inputs[0].inputs if is_last_carry else x.inputs
        chunked = [y for y in inputs if y in self.shares]
        # A share begins at a slice, or at a reshape that stacks the chunks along a new first axis.
        if (axis := self._cut_axis(x)) is not None:
            return self._take_chunk(x, axis)
        if x.is_cut and not loop:
            stacks_chunks = x.name == "reshape" and x.axis == 1 and not x.inputs[0].axis
            if stacks_chunks and not chunked:
                return Share((Term(self._operations[x], _STACKED, x.aval.shape[0]),))
            raise refusal(x, _why_cut(x))
        if not chunked:
            return None
        share, chunks = self.shares[chunked[0]], self._chunks_of(chunked[0])
        # A carry without rows may only add up the chunks' results, which nothing in the loop sees.
        if loop and x in loop.carries and not x.has_rows:
            if chunked != x.inputs[1:] or loop.kinds[loop.carries.index(x)] != share.kind:
                raise refusal(x, GROUPS)
            return None
        if is_last_carry and not x.has_rows:  # The loop has now added all of its chunks.
            return share._replace(terms=tuple(term for term in share.terms if term.chunk is not op))
        # A scan over a stack gives each iteration one chunk.
        if loop and x in loop.slices and chunks == {_STACKED}:
            self._chunked.add(loop)
            return _moved(share, loop)
        if chunks == {op}:  # The scan `op` stacks its iterations' results.
            return _moved(share, _STACKED)
        if x.name in ("concatenate", "stack") and chunks != self._chunks_of(chunked[-1]):
            return self._join(x)
        if _STACKED in chunks and self._merges_stack(x, chunked):
            return None
        return self._follow_totals(x, chunked) if share.kind else self._follow_rows(x, chunked)

    def _take_chunk(self, x: Value, axis: int) -> Share | None:
        """Returns the share of a slice, which must be one of several equal chunks of the rows, or an entry of a stack.

        A loop over the rows needs no share, so its slices get None.
        """
        operand, op, sizes = x.inputs[0], self._ops[x], self._graph.sizes
        assert isinstance(op, Bind)
        chunk = chunk_of(x, op, axis, self._loops, sizes)
        count, rest = divmod(operand.aval.shape[axis], x.aval.shape[axis] if x.is_cut else 1)
        if chunk is None or rest or (x.is_cut and operand in self.shares):
            raise refusal(x, _why_cut(x))
        if isinstance(chunk, Scan):
            self._chunked.add(chunk)
        if not x.is_per_device:
            kind = self.shares[operand].kind if operand in self.shares else None
            return Share((Term(self._operations[x], chunk, count),), kind)
        # A loop over the rows takes the batch's own chunks, if a part has whole ones and has not sorted its rows.
        has_whole_chunks = count * sizes.part / (operand.layout.cycles or 1) % sizes.base == 0
        if not has_whole_chunks or operand.layout.is_sorted:
            raise refusal(x, GROUPS)
        return None

    def _join(self, x: Value) -> Share | None:
        """Returns the share of a stack of all chunks in their order, or None if they are concatenated along the rows."""
        params, count = self._ops[x].eqn.params, len(x.inputs)
        first = self.shares.get(x.inputs[0])
        axis = params.get("dimension", params.get("axis"))
        is_along_rows_or_stacked = axis == x.axis or (axis, x.aval.shape[0]) == (0, count)
        shares = [self.shares.get(y) for y in x.inputs]
        is_in_order = first and shares == [_moved(first, i, count) for i in range(count)]
        if not first or not is_along_rows_or_stacked or not is_in_order:
            raise refusal(x, GROUPS)
        return None if axis == x.axis else _moved(first, _STACKED)

    def _merges_stack(self, x: Value, chunked: Sequence[Value]) -> bool:
        """Returns whether a primitive undoes a stack of chunks. Raises SplitError unless it treats them alike."""
        stack = chunked[0]
        params = self._ops[x].eqn.params if x in self._ops else {}
        kind, count = self.shares[stack].kind, stack.aval.shape[0]
        if x.name == "reshape" and x.axis is not None and math.prod(x.aval.shape[: x.axis]) == 1:
            return True  # The chunks follow each other along the rows again.
        if x.name.startswith("reduce_") and 0 in params.get("axes", ()):
            if x.axis is None and kind in (None, RULES[x.name].reduces):
                return True  # It reduces over all chunks.
        elif x.name == "dot_general":
            (contracted, _), (batch, _) = params["dimension_numbers"]
            if chunked == x.inputs[:1] and 0 not in contracted and not batch:
                return False  # Each chunk is multiplied by the same matrix.
        elif x.aval.shape[:1] == (count,) and x.name not in ("rev", "gather", "pad", "sort", "concatenate"):
            # Any other primitive must keep the chunks on the first axis, not mix along it, and give all the same operands.
            others = [y for y in x.inputs if y not in chunked and y.scalar is None]
            stays_first = params.get("permutation", params.get("broadcast_dimensions", [0]))[0] == 0
            is_along = x.name in RULES and 0 in RULES[x.name].along(params, 0, stack.aval.ndim)
            others_are_broadcast = all(y.aval.shape[:1] in ((), (1,)) for y in others)
            if stays_first and not is_along and others_are_broadcast:
                return False
        raise refusal(x, GROUPS)

    def _follow_rows(self, x: Value, chunked: Sequence[Value]) -> Share:
        """Returns the share of an operation on one chunk, which may meet only that chunk, broadcasts and row positions."""
        shares = [self.shares[y] for y in chunked]
        if len({(share.kind, share.terms[0].chunk, share.terms[0].num_chunks) for share in shares}) > 1:
            raise refusal(x, SLICES)
        others = [y for y in x.inputs if y not in chunked and y.axis is not None]
        if any(y.layout.cycles and y.layout.points_to != OWN_ROW for y in others):
            raise refusal(x, GROUPS)
        term = self.shares[chunked[0]].terms[0]._replace(operations=self._operations[x])
        return Share((term,), self._graph.reductions[x].kind if x in self._graph.reductions else None)

    def _follow_totals(self, x: Value, chunked: Sequence[Value]) -> Share:
        """Returns the share of a linear operation on reductions of chunks, without the terms of which it has every chunk."""
        kind = self.shares[chunked[0]].kind
        terms = [term for y in chunked for term in self.shares[y].terms]
        is_scaled = len(chunked) == 1 and (x.name == "mul" or (x.name == "div" and chunked[0] is x.inputs[0]))
        is_linear = x.name in (*MOVES, "concatenate", "stack") or (
            kind == "sum" and (is_scaled or x.name in ("neg", "reduce_sum"))
        )
        are_alike = len({(self.shares[y].kind, _STACKED in self._chunks_of(y)) for y in chunked}) == 1
        if x.has_rows or not are_alike:
            raise refusal(x, GROUPS)
        if x.name == "sub" and kind == "sum":  # The terms of the second operand change their sign.
            num_kept = len(self.shares[chunked[0]].terms) if chunked[0] is x.inputs[0] else 0
            terms[num_kept:] = [t._replace(operations=(t.operations, "neg")) for t in terms[num_kept:]]
        elif is_linear and len({t.chunk for t in terms}) == 1:
            terms = [terms[0]._replace(operations=self._operations[x])]
        elif ACCUMULATING.get(x.name) != kind and x.name not in COPIES:
            raise refusal(x, GROUPS)
        found = collections.Counter(terms)

        def is_complete(term: Term) -> bool:
            return all(found[term._replace(chunk=i)] == found[term] for i in range(term.num_chunks))

        return Share(tuple(t for t in terms if not is_complete(t)), kind)

    def _check_loop(self, loop: Scan, liveness: Liveness) -> None:
        """Refuses a loop over chunks whose results depend on which iteration has a chunk."""

        def readers(x: Value) -> list[Value]:
            """Leaves out those that may know the iteration: to cut its chunk, and to draw its random numbers."""
            return [y for y in liveness.readers[x] if self._cut_axis(y) is None and not self._draws(y)]

        # These may tell the iterations apart: carries that neither stay nor accumulate, and slices that are no chunks.
        carried = [x for x, kind in zip(loop.carries, loop.kinds, strict=True) if not kind]
        scanned = [
            x for x in loop.slices if x not in self.shares and not x.is_per_device and x.scalar is None
        ]
        for x in carried + scanned:
            if reachable([x], readers) & set(loop.outputs) & self._needed:
                raise refusal(x, _SCANS_ROWS if x.is_cut else GROUPS)

    def _check_backward(self, liveness: Liveness) -> None:
        """Refuses custom gradients that take statistics of a chunk, or that only some of the chunks have."""

        def has_one_chunk(x: Value) -> bool:
            """Returns whether the row axis holds no whole number of cycles through the batch."""
            return x.axis is not None and (x.layout.cycles or 1) % 1 != 0

        def rows_after(chunks: list[Value]) -> set[Value]:
            return reachable(chunks, lambda x: filter(has_one_chunk, liveness.readers[x]))

        # What the results do not need belongs to the backward pass. A total over a chunk must not flow into rows there.
        rows = [x for x in self.shares if x.axis is not None]
        sums = {y for x in rows_after(rows) for y in liveness.readers[x] if y.axis is None} - self._needed
        reductions = [y for x in sums for y in liveness.readers[x] if y in self._graph.reductions]
        for total in liveness.followers(reductions):
            for reader in liveness.readers[total]:
                if reader.axis is not None:
                    raise refusal(reader, GROUPS)
        # An operation that every chunk has occurs a multiple of the number of chunks times.
        numbered = [x for x in rows if isinstance(self.shares[x].terms[0].chunk, int)]
        counts = {self.shares[x].terms[0].num_chunks for x in numbered}
        occurrences = collections.defaultdict(list)
        for x in rows_after(numbered) - self._needed:
            is_stack = x.axis and x.aval.shape[0] in counts
            if not is_stack:
                occurrences[x.name, x.aval.shape].append(x)
        for alike in occurrences.values():
            if len(alike) % math.gcd(*counts):
                raise refusal(alike[0], GROUPS)


def _moved(share: Share, chunk: Any, count: int | None = None) -> Share:
    return share._replace(terms=tuple(Term(x.operations, chunk, count or x.num_chunks) for x in share.terms))


def _why_cut(x: Value) -> str:
    if x.is_per_device:
        return "reads all rows inside a loop over the rows"
    return GROUPS if x.name == "reshape" else SLICES


def _all_ops(ops: Sequence[Op]) -> Iterator[Op]:
    for op in ops:
        yield op
        for body in op.bodies if isinstance(op, Nested) else ():
            yield from _all_ops(body)
