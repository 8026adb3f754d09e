"""Tells whether an outer step drives the workers of a graph apart, and completes one that does not."""

from gasloc_jax._outer.base import stability_of
from gasloc_jax._outer.defaults import complete_step
from gasloc_jax._outer.stability import UnstableStep, must_diverge, nesterov_recursion

__all__ = ["UnstableStep", "complete_step", "must_diverge", "nesterov_recursion", "stability_of"]
