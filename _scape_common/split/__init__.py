"""Splits a function of the global batch over workers and micro-batches, so that its results stay the same.

docs/architecture.md explains the rule. The function is traced at two batch sizes (`tracing`), and the traces are merged into
a graph that knows where the rows are (`builder`). A `plan` says when each reduction over rows is completed, and each worker
runs the graph on its rows (`evaluator`). `loss` is the entry point.
"""
