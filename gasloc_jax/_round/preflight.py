"""Checks a round's collectives before it is compiled, since a wrong one would deadlock or never exchange."""

from jax.extend.core import Jaxpr, jaxprs_in_params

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
    inside: set[str] = set()
    outside: set[str] = set()
    _collect_collective_axes(jaxpr, inside, outside, in_loop=False)
    if axis_name in inside:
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
    axes: set[str] = set()
    _collect_collective_axes(jaxpr, axes, axes, in_loop=False)
    return axes


def _collect_collective_axes(jaxpr: Jaxpr, inside: set[str], outside: set[str], in_loop: bool) -> None:
    """Adds the axes of a jaxpr's collectives to `inside` if they are in a loop, and else to `outside`."""
    for eqn in jaxpr.eqns:
        name = eqn.primitive.name
        if NO_GRADIENTS in str(eqn.source_info.name_stack):
            continue
        if name.startswith(
            ("psum", "pmax", "pmin", "ppermute", "all_gather", "all_to_all", "reduce_scatter")
        ):
            axes = eqn.params.get("axes", eqn.params.get("axis_name", ()))
            (inside if in_loop else outside).update((axes,) if isinstance(axes, str) else axes)
        for inner in jaxprs_in_params(eqn.params):
            _collect_collective_axes(inner, inside, outside, in_loop or name in ("while", "scan"))
