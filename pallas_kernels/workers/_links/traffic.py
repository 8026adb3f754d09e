"""Which bytes a compiled program sends across which axis of its mesh.

Collectives are counted as ring algorithms. In a group of G devices with n bytes each, a device sends its neighbour
2 (G-1)/G n bytes for an all-reduce, (G-1) n for an all-gather and (G-1)/G n for a reduce-scatter. In an all-to-all it sends
n/G to each other device. A ring over several axes is laid so that it leaves each worker once, the least that it can.
"""

import dataclasses
import functools
import math
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding

from pallas_kernels.workers._links.hlo_text import (
    IN_PAIRS,
    Choice,
    Exchange,
    Groups,
    Loop,
    Part,
    num_devices,
    parts_of,
)

Axes = str | tuple[str, ...]


@dataclasses.dataclass(frozen=True)
class Collective:
    """One collective of a compiled program.

    Attributes:
      kind: XLA's name, such as "all-reduce" or "collective-permute".
      axes: the mesh axes that it crosses.
      operand_bytes: what one device puts into it.
      sent_bytes: for each of its axes, what one worker sends across it each time that it runs.
      times: how often the loops around it run it in a step; None if that is known only at run time.
      branch: (index from 0, number of branches) for each conditional around it, the outermost first. False is 0.
      steady: whether it runs in the steady step, see `traffic`.
      source: the path of JAX functions that it comes from.
    """

    kind: str
    axes: tuple[str, ...]
    operand_bytes: int
    sent_bytes: dict[str, int]
    times: int | None
    branch: tuple[tuple[int, int], ...]
    steady: bool
    source: str


class Traffic:
    """The result of `traffic`: `t["data"]` is the bytes that one worker sends across that axis in the steady step.

    A worker is all devices at one index of the axis; if workers differ, the busiest one counts. `t["pod", "data"]` takes
    two axes as one. `print(t)` shows a table.

    Attributes:
      collectives: every `Collective` of the program, also those of branches that the steady step does not take.
    """

    def __init__(self, parts: list[Part], shape: dict[str, int], positions: np.ndarray) -> None:
        """positions: int (devices,), where each device of the program lies in the flattened mesh."""
        self._parts, self._shape = parts, shape
        self._indices = dict(zip(shape, np.unravel_index(positions, tuple(shape.values())), strict=True))
        # The layers of a model repeat a few kinds of collective over the same groups.
        self._shares = functools.cache(self._shares_of)
        self._found = list(self._listed(parts, 1, True, (), True))
        self.collectives = [collective for collective, _ in self._found]

    def __getitem__(self, axes: Axes) -> int:
        return round(self._sent(self._parts, self._checked(axes), steady=True).max())

    def most(self, axes: Axes) -> int:
        """The most that a worker sends across the axis in a step, whichever branches it takes: SCAPE's dense first step."""
        return round(self._sent(self._parts, self._checked(axes), steady=False).max())

    def __repr__(self) -> str:
        axes = [axis for axis, size in self._shape.items() if size > 1] or list(self._shape)
        sums: dict[tuple[str, str, str], np.ndarray] = {}
        for one, times in self._found:
            if one.steady:
                where = [f"branch {index + 1} of {count}" for index, count in one.branch]
                where += ["loop of unknown length, counted once"] if one.times is None else []
                key = (one.kind, ", ".join(one.axes), ", ".join(where))
                numbers = [1, one.operand_bytes, *(one.sent_bytes.get(axis, 0) for axis in axes)]
                sums[key] = sums.get(key, 0) + times * np.array(numbers, np.int64)
        rows = [["collective", "axes", "times", "operand bytes", *(f"sent over {axis}" for axis in axes), ""]]
        rows += [[kind, over, *(f"{n:,}" for n in row), where] for (kind, over, where), row in sums.items()]
        unknown = any(one.times is None for one in self.collectives)
        note = "and more, if a loop of unknown length repeats" if unknown else ""
        rows.append(["steady step", "", "", "", *(f"{self[axis]:,}" for axis in axes), note])
        rows.append(["most in any step", "", "", "", *(f"{self.most(axis):,}" for axis in axes), note])
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        aligns = "<<" + ">" * (2 + len(axes)) + "<"
        return "\n".join(
            "  ".join(f"{cell:{a}{w}}" for cell, a, w in zip(row, aligns, widths, strict=True)).rstrip()
            for row in rows
        )

    def _checked(self, axes: Axes) -> tuple[str, ...]:
        names = axes if isinstance(axes, tuple) else (axes,)
        if not names or not all(name in self._shape for name in names):
            raise KeyError(f"The mesh has the axes {tuple(self._shape)}, got {axes!r}.")
        return names

    def _num_workers(self, axes: tuple[str, ...]) -> int:
        return math.prod(self._shape[axis] for axis in axes)

    def _shares_of(self, kind: str, groups: Groups, axes: tuple[str, ...]) -> np.ndarray:
        """Bytes that each worker sends to other workers for one byte of a device's operand, float (W,)."""
        worker = np.ravel_multi_index([self._indices[a] for a in axes], [self._shape[a] for a in axes])
        sent = np.zeros(self._num_workers(axes))
        for group in groups:
            size, owners = len(group), worker[list(group)]
            present, members = np.unique(owners, return_counts=True)
            if len(present) == 1:
                continue
            if kind in IN_PAIRS:
                sent[owners[0]] += 1
            elif kind.endswith("all-to-all"):
                sent[present] += members * (size - members) / size
            else:
                of_ring = {"all-reduce": 2 * (size - 1) / size, "reduce-scatter": (size - 1) / size}
                sent[present] += (of_ring | {"all-gather": size - 1, "collective-broadcast": 1})[kind]
        return sent

    def _sent(self, parts: list[Part], axes: tuple[str, ...], *, steady: bool) -> np.ndarray:
        """Bytes that each worker sends, float (W,): in the steady branches, or else in those where it sends the most."""
        total = np.zeros(self._num_workers(axes))
        for part in parts:
            if isinstance(part, Exchange):
                total += part.operand_bytes * self._shares(part.kind, part.groups, axes)
            elif isinstance(part, Loop):
                total += (1 if part.times is None else part.times) * self._sent(
                    part.body, axes, steady=steady
                )
            else:
                branches = [part.branches[self._steady_branch(part)]] if steady else part.branches
                total += np.max([self._sent(branch, axes, steady=steady) for branch in branches], axis=0)
        return total

    def _steady_branch(self, choice: Choice) -> int:
        if choice.branches[-1]:
            return len(choice.branches) - 1
        sent = [self._sent(branch, tuple(self._shape), steady=True).sum() for branch in choice.branches]
        return int(np.argmax(sent))

    def _listed(
        self, parts: list[Part], times: int, known: bool, branch: tuple[tuple[int, int], ...], steady: bool
    ) -> Iterator[tuple[Collective, int]]:
        """Each collective, and how often it is counted."""
        for part in parts:
            if isinstance(part, Exchange):
                shares = {axis: self._shares(part.kind, part.groups, (axis,)).max() for axis in self._shape}
                sent = {axis: round(part.operand_bytes * share) for axis, share in shares.items() if share}
                if sent:  # XLA keeps some collectives over an axis of one device
                    what = (part.kind, tuple(sent), part.operand_bytes, sent)
                    yield Collective(*what, times if known else None, branch, steady, part.source), times
            elif isinstance(part, Loop) and part.times is None:
                yield from self._listed(part.body, times, False, branch, steady)
            elif isinstance(part, Loop):
                yield from self._listed(part.body, times * (part.times or 0), known, branch, steady)
            else:
                chosen = self._steady_branch(part)
                for index, body in enumerate(part.branches):
                    inner = (*branch, (index, len(part.branches)))
                    yield from self._listed(body, times, known, inner, steady and index == chosen)


def traffic(compiled: Any, mesh: Mesh | AbstractMesh | None = None) -> Traffic:
    """The bytes that a compiled step sends across each axis of its mesh, read from the program; nothing is run.

    Bytes are those that ring algorithms send, as in `wire_bytes`. They count for the steady step, which takes the last
    branch of each conditional: SCAPE's final density, after its dense first step and its warm-up. If the last branch
    sends nothing, the one that sends the most counts. So a step that gossips only now and then counts as one that does.
    `most` and the table also give the most that any choice of branches sends. A loop counts as often as it runs; if only
    the run can tell, it counts once and the table says so. What a kernel or a callback sends by itself is not seen.

    Args:
      compiled: `jax.jit(step).lower(...).compile()`, or the same of `nnx.jit`. A lowered program is compiled here.
      mesh: names the axes. None takes that of `jax.set_mesh`, or else that of the program's arguments and results.

    Returns:
      A `Traffic`: `t["data"]`, `t.most("data")`, `t.collectives`, and a table from `print(t)`.

    Raises:
      TypeError: `compiled` is not a lowered or compiled program, or `mesh` is not a mesh.
      ValueError: there is no mesh, or the program runs on other devices.

    Example:
      >>> import jax, jax.numpy as jnp, scape_jax
      >>> mesh = jax.make_mesh((1,), ("data",))
      >>> scape_jax.traffic(jax.jit(jnp.sum).lower(jnp.ones(8)).compile(), mesh)["data"]
      0
    """
    if hasattr(compiled, "compile"):
        compiled = compiled.compile()
    if not hasattr(compiled, "runtime_executable"):
        raise TypeError(
            f"traffic needs a compiled program, got {type(compiled).__name__}. "
            "Pass jax.jit(step).lower(*arguments).compile(), or the same of nnx.jit."
        )
    if not isinstance(mesh, Mesh | AbstractMesh | None):
        raise TypeError(f"mesh must be a jax.sharding.Mesh, got {type(mesh).__name__}.")
    text = compiled.as_text()
    if not text:
        raise ValueError(
            "This backend does not show its compiled programs, so their bytes cannot be counted."
        )
    own = _meshes_of(compiled)
    mesh = _found_mesh(own) if mesh is None else mesh
    return Traffic(parts_of(text), dict(mesh.shape), _positions(mesh, own, num_devices(text)))


def _meshes_of(compiled: Any) -> list[Mesh]:
    """The meshes of the program's arguments and results. All have the program's devices, in its order."""
    compiled = getattr(compiled, "compiled", compiled)  # nnx wraps JAX's
    shardings = jax.tree.leaves((compiled.input_shardings, compiled.output_shardings))
    meshes = dict.fromkeys(x.mesh for x in shardings if isinstance(x, NamedSharding))
    return [mesh for mesh in meshes if isinstance(mesh, Mesh) and not mesh.empty]


def _found_mesh(own: list[Mesh]) -> Mesh:
    if not (of_context := jax.sharding.get_mesh()).empty:
        return of_context
    shapes = list(dict.fromkeys(mesh.shape_tuple for mesh in own))
    if len(shapes) != 1:
        found = (
            f"lie on several meshes, {' and '.join(str(dict(x)) for x in shapes)}" if own else "name no mesh"
        )
        raise ValueError(
            f"The program's arguments and results {found}. Pass the mesh whose axes you mean: traffic(compiled, mesh)."
        )
    return own[0]


def _positions(mesh: Mesh | AbstractMesh, own: list[Mesh], devices: int) -> np.ndarray:
    """Where each device of the program lies in the flattened mesh."""
    if own and isinstance(mesh, Mesh):
        position = {device: i for i, device in enumerate(mesh.devices.flat)}
        if all(device in position for device in own[0].devices.flat):
            return np.array([position[device] for device in own[0].devices.flat])
    elif devices in (1, mesh.size):
        return np.arange(devices)
    raise ValueError(
        f"The program runs on {devices} devices that are not those of the mesh {dict(mesh.shape)}. "
        "Pass the mesh that it was compiled for: traffic(compiled, mesh)."
    )
