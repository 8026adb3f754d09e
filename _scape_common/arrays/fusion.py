"""Keeps XLA from fusing the computation of an array into its consumers."""

from typing import Any

import jax
from jax import lax

from _scape_common.typing import PyTree


def materialize(tree: PyTree) -> Any:
    """Forces XLA to compute the arrays once, instead of again in each consumer. It also hides a constant's value."""
    # Leaf by leaf: under check_vma one barrier makes all its results varying where one operand is.
    return jax.tree.map(lax.optimization_barrier, tree)


def materialize_on_cpu(tree: PyTree) -> Any:
    """Materializes the arrays on a CPU alone, where fusion does more harm than on a GPU.

    There each result has its own loop, which repeats the producers, is compiled by itself, and often does not vectorize.
    """
    return lax.platform_dependent(tree, cpu=materialize, default=lambda x: x)
