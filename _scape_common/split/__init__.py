"""Splits a function of the global batch over workers and micro-batches, so that its results stay the same.

1. The function is traced with its backward pass, at two batch sizes (`tracing`). A value has rows if its two shapes differ.
2. An operation that takes rows and gives none is a reduction over rows. Each worker computes it on its own rows, and a sum
   or a maximum over the workers completes it. Inside a user's `shard_map`, a `psum` over the workers is such a reduction.
3. Operations on rows take the global form of every value, so that `len(x)` and a count are those of the whole batch. Only
   indices into the rows, and the group sizes of `ragged_dot`, are local.
4. Random numbers with rows fold in the worker and the micro-batch.
5. All else that has rows must keep them apart by the table in `primitives`, or is refused. The order of the rows is followed
   (`row_rules`, `row_indices`), so that tokens may be sorted by expert and restored, or be added up in `chunks`.

A loss that has `batch_weight`, collectives of its own, or a fixed divisor under `pmap` says itself how the workers share it.
Each then computes it on its own rows, and the results are averaged.

`builder` merges the traces into a graph that knows where the rows are. A `plan` says when each reduction is completed, and
each worker runs the graph on its rows (`evaluator`). `loss` is the entry point.
"""
