"""The arguments of a user's loss function: which is the model, which hold the batch, and which all workers share."""

import dataclasses
import sys
from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import numpy as np

from pallas_kernels.workers._arrays.trees import path_name
from pallas_kernels.workers._models.state import is_key, is_raw_key
from scape_jax._core.boxes import is_box

Role = Literal["batch", "shared", "node", "static"]


@dataclasses.dataclass(frozen=True)
class Arguments:
    """The arguments of a call, taken apart.

    Attributes:
      model: the argument that is differentiated, and `at`, its place.
      treedef, leaves, roles: all others. Arrays are rows of the batch or shared by the workers; nodes are objects of
        flax.nnx, whose state the call may change.
      batch_places: of the arguments that hold the batch.
    """

    model: Any
    at: int
    treedef: Any
    leaves: list[Any]
    roles: list[Role]
    batch_places: list[Any]

    @classmethod
    def of(
        cls, args: tuple[Any, ...], kwargs: dict[str, Any], at: int, batch_argnums: Sequence[Any] | None
    ) -> "Arguments":
        """Raises ValueError unless there is a batch, with equally many rows in all its arrays."""
        if not 0 <= at < len(args):
            raise ValueError(
                f"argnums must be the place of one of the {len(args)} positional arguments, got {at}."
            )
        others = (args[:at] + (None,) + args[at + 1 :], kwargs)
        flat, treedef = jax.tree.flatten_with_path(others, is_leaf=_is_node)
        places = [path[1].idx if path[0].idx == 0 else path[1].key for path, _ in flat]
        boxed = [
            is_box(x)
            for x in jax.tree.leaves(others, is_leaf=_is_whole)
            for _ in jax.tree.leaves(x, is_leaf=_is_node)
        ]
        roles = [
            _role(x, not is_variable if batch_argnums is None else place in batch_argnums)
            for place, (_, x), is_variable in zip(places, flat, boxed, strict=True)
        ]
        # Keys belong to the batch only if there is one for each row.
        sizes = {
            len(x) for (_, x), role in zip(flat, roles, strict=True) if role == "batch" and not is_key(x)
        }
        roles = [
            "shared" if role == "batch" and is_key(x) and len(x) not in sizes else role
            for (_, x), role in zip(flat, roles, strict=True)
        ]
        rows = [
            (place, path, len(x))
            for place, (path, x), role in zip(places, flat, roles, strict=True)
            if role == "batch"
        ]
        if not rows:
            raise ValueError(
                "the batch must be an argument of the loss function, so that each worker gets its own rows, got no array "
                "beside the parameters. Write `def loss_fn(params, batch)`, and call the result of value_and_grad with both."
            )
        if other := next((row for row in rows if row[2] != rows[0][2]), None):
            found = " and ".join(
                f"{n} in argument {path_name(path[1:])!r}" for _, path, n in (rows[0], other)
            )
            raise ValueError(
                f"all arrays of the batch must have equally many rows, got {found}. Name the arguments that hold the batch, "
                f"as in {' or '.join(dict.fromkeys(f'batch_argnums={row[0]!r}' for row in (rows[0], other)))}; every worker "
                "gets the others whole."
            )
        batch_places = list(dict.fromkeys(place for place, *_ in rows))
        return cls(args[at], at, treedef, [x for _, x in flat], roles, batch_places)

    @property
    def modules(self) -> list[Any]:
        """The objects of flax.nnx, if the model is a tuple or dict of such; else []."""
        found = [] if _is_node(self.model) else jax.tree.leaves(self.model, is_leaf=_is_node)
        if any(map(_is_node, found)) and not all(map(_is_node, found)):
            raise ValueError(
                "what is differentiated must be modules or arrays, got both in one tree. Make the arrays nnx.Params."
            )
        return found if all(map(_is_node, found)) else []

    def like_model(self, parts: Any) -> Any:
        """That tuple or dict, with a part for each of the `modules`."""
        return jax.tree.structure(self.model, is_leaf=_is_node).unflatten(parts)

    def all(self, role: Role) -> list[Any]:
        return [x for x, its in zip(self.leaves, self.roles, strict=True) if its == role]

    def joined(self, model: Any, **by_role: list[Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """(args, kwargs) with other values for these roles."""
        waiting = {role: iter(values) for role, values in by_role.items()}
        leaves = [
            next(waiting[role]) if role in waiting else x
            for x, role in zip(self.leaves, self.roles, strict=True)
        ]
        args, kwargs = self.treedef.unflatten(leaves)
        model = self.like_model(model) if model is not None and self.modules else model
        return (*args[: self.at], model, *args[self.at + 1 :]), kwargs

    def weight(self, batch_weight: Callable[..., Any], batch: list[Any]) -> Any:
        """`batch_weight` of the arguments that hold the batch."""
        args, kwargs = self.joined(None, batch=batch)
        return batch_weight(*(kwargs[p] if isinstance(p, str) else args[p] for p in self.batch_places))


def _is_node(x: Any) -> bool:
    nnx = sys.modules.get("flax.nnx")
    return nnx is not None and isinstance(x, nnx.Pytree)


def _is_whole(x: Any) -> bool:
    return _is_node(x) or is_box(x)


def _role(x: Any, may_be_batch: bool) -> Role:
    if _is_node(x):
        return "node"
    if not isinstance(x, jax.Array | np.ndarray):
        return "static"
    return "batch" if may_be_batch and x.ndim and not is_raw_key(x) else "shared"
