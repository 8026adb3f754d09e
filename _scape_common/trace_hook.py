"""Lets a check see the finished trace of a step, including the lines after the one that asks for it.

Arrays pass through an identity primitive. Dead-code elimination records the unused ones, and lowering runs the check.
"""

import itertools
from collections.abc import Sequence
from typing import Any, Protocol

import jax
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir, partial_eval

from _scape_common.typing import PyTree


class Check(Protocol):
    def report(self, used: tuple[int, ...]) -> None:
        """Raises or warns, given the indices of the leaves that the step uses."""


def attach_check(tree: PyTree, check: Check) -> Any:
    """Returns the arrays unchanged, and runs the check when the program that computes them is lowered."""
    leaves, treedef = jax.tree.flatten(tree)
    return treedef.unflatten(_hook_p.bind(*leaves, check=check, used=tuple(range(len(leaves)))))


def check_of(eqn: JaxprEqn) -> Any:
    """Returns the check that an equation has attached, or None."""
    return eqn.params["check"] if eqn.primitive is _hook_p else None


def _drop_unused_leaves(is_used: list[bool], *arguments: Any) -> tuple[list[bool], JaxprEqn | None]:
    """Implements dead-code elimination. The equation is the last argument in every version of JAX."""
    eqn = arguments[-1]
    invars, outvars = (list(itertools.compress(x, is_used)) for x in (eqn.invars, eqn.outvars))
    used = tuple(itertools.compress(eqn.params["used"], is_used))
    if not used:
        return is_used, None
    return is_used, eqn.replace(invars=invars, outvars=outvars, params=eqn.params | {"used": used})


def _lower(ctx: Any, *leaves: Any, check: Check, used: tuple[int, ...]) -> Sequence[Any]:
    check.report(used)
    return leaves


_hook_p = Primitive("audit_gradients")
_hook_p.multiple_results = True
_hook_p.def_impl(lambda *leaves, **_: leaves)
_hook_p.def_abstract_eval(lambda *leaves, **_: leaves)
mlir.register_lowering(_hook_p, _lower)
partial_eval.dce_rules[_hook_p] = _drop_unused_leaves
batching.primitive_batchers[_hook_p] = lambda leaves, axes, **params: (_hook_p.bind(*leaves, **params), axes)
ad.primitive_jvps[_hook_p] = lambda leaves, tangents, **_: (list(leaves), list(tangents))
