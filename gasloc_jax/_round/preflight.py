"""Checks a round's collectives before it is compiled, since a wrong one would deadlock or never exchange."""

from collections.abc import Iterator
from typing import NamedTuple

from jax.extend.core import Jaxpr, jaxprs_in_params

from _scape_common.jaxpr_interpreter import named_axes

# The scope of collectives that do not count as those of an inner optimizer.
NO_GRADIENTS = "loss_of_island"


def check_collectives(jaxpr: Jaxpr, axis_name: str, inner_axes: tuple[str, ...], exchanges: bool) -> None:
    """Checks that local steps communicate within their island and not between workers, and that the exchange does.

    Args:
      jaxpr: a round's program, whose only loops are the local steps.
      axis_name: the workers' axis.
      inner_axes: axes of size > 1 inside a worker, if the program has local steps.
      exchanges: whether a collective over the workers is expected outside the local steps.

    Raises:
      ValueError: names the one that does not hold.
    """
    # The local steps are a loop, and the exchange stands outside of it.
    collectives = list(_collectives(jaxpr))
    inside = {x.axis for x in collectives if x.is_in_loop and not x.is_of_loss}
    outside = {x.axis for x in collectives if not x.is_in_loop}
    if any(x.axis == axis_name and x.is_in_loop for x in collectives):
        raise ValueError(
            f"a local step must not communicate over the workers' axis {axis_name!r}: workers take different numbers of "
            "steps and would wait for each other forever. Give the inner optimizer axis_name=None, or an island's axis. "
            "An outer optimizer, such as gasloc, is no part of it: give that to make_round alone."
        )
    missing = [name for name in inner_axes if name not in inside]
    if missing:
        raise ValueError(
            f"the local step does not average its gradients over the island's axis {missing[0]!r}. Use an inner optimizer "
            f"that does, such as scape_jax.scape(..., axis_name={missing[0]!r}), or a mesh with that axis of size 1."
        )
    if exchanges and axis_name not in outside:
        raise ValueError(
            f"the outer optimizer does not exchange over the workers' axis {axis_name!r}. Build it with "
            f"axis_name={axis_name!r}."
        )


def axes_of_collectives(jaxpr: Jaxpr) -> set[str]:
    """Returns all mesh axes over which a jaxpr communicates."""
    return {x.axis for x in _collectives(jaxpr)}


class _Collective(NamedTuple):
    axis: str
    is_in_loop: bool
    is_of_loss: bool


def _collectives(jaxpr: Jaxpr, is_in_loop: bool = False, is_of_loss: bool = False) -> Iterator[_Collective]:
    """Yields each axis of each collective in a jaxpr and in those that it calls."""
    for eqn in jaxpr.eqns:
        name = eqn.primitive.name
        in_scope = is_of_loss or NO_GRADIENTS in str(eqn.source_info.name_stack)
        if name.startswith(
            ("psum", "pmax", "pmin", "ppermute", "all_gather", "all_to_all", "reduce_scatter")
        ):
            yield from (_Collective(axis, is_in_loop, in_scope) for axis in named_axes(eqn))
        for inner in jaxprs_in_params(eqn.params):
            yield from _collectives(inner, is_in_loop or name in ("while", "scan"), in_scope)
