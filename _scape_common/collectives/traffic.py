"""Counts the bytes that a compiled program sends across each axis of its mesh.

Collectives are counted as ring algorithms. In a group of G devices with n bytes each, a device sends its neighbour
2 (G-1)/G n bytes for an all-reduce, (G-1) n for an all-gather and (G-1)/G n for a reduce-scatter. In an all-to-all it sends
n/G to each other device. A ring over several axes is laid so that it leaves each worker once, the least that it can.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding

from _scape_common.collectives.hlo_parser import (
    IN_PAIRS,
    Choice,
    Exchange,
    Groups,
    Loop,
    Node,
    num_devices,
    parse_collectives,
)

Axes = str | tuple[str, ...]


@dataclasses.dataclass(frozen=True)
class Collective:
    """Describes one collective of a compiled program.

    Attributes:
      kind: XLA's name, such as "all-reduce" or "collective-permute".
      axes: the mesh axes that it crosses.
      operand_bytes: the size of its operands on one device.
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
    """Holds the result of `traffic`, where `t["data"]` is the bytes that one worker sends across that axis per step.

    A worker is all devices at one index of the axis; if workers differ, the busiest one counts. `t["pod", "data"]` takes
    two axes as one. `print(t)` shows a table.

    Attributes:
      collectives: every `Collective` of the program, also those of branches that the steady step does not take.
    """

    def __init__(self, parts: list[Node], shape: dict[str, int], positions: np.ndarray) -> None:
        """Takes the parsed collectives, the mesh's shape, and each program device's position in the flattened mesh."""
        self._nodes, self._shape = parts, shape
        self._indices = dict(zip(shape, np.unravel_index(positions, tuple(shape.values())), strict=True))
        # The layers of a model repeat a few kinds of collective over the same groups.
        self._cached_sent_ratios = functools.cache(self._sent_ratios)
        self._counted = list(self._iter_collectives(parts, times=1, known=True, branch=(), steady=True))
        self.collectives = [collective for collective, _ in self._counted]

    def __getitem__(self, axes: Axes) -> int:
        return round(self._sent_bytes(self._nodes, self._validate_axes(axes), steady=True).max())

    def most(self, axes: Axes) -> int:
        """Returns the most bytes that a worker sends across the axis in any choice of branches."""
        return round(self._sent_bytes(self._nodes, self._validate_axes(axes), steady=False).max())

    def __repr__(self) -> str:
        axes = [axis for axis, size in self._shape.items() if size > 1] or list(self._shape)
        has_unknown_loop = any(collective.times is None for collective in self.collectives)
        note = "and more, if a loop of unknown length repeats" if has_unknown_loop else ""
        rows = [
            ["collective", "axes", "times", "operand bytes", *(f"sent over {axis}" for axis in axes), ""],
            *self._steady_rows(axes),
            ["steady step", "", "", "", *(f"{self[axis]:,}" for axis in axes), note],
            ["most in any step", "", "", "", *(f"{self.most(axis):,}" for axis in axes), note],
        ]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        aligns = "<<" + ">" * (2 + len(axes)) + "<"  # numbers to the right
        return "\n".join(
            "  ".join(f"{cell:{a}{w}}" for cell, a, w in zip(row, aligns, widths, strict=True)).rstrip()
            for row in rows
        )

    def _steady_rows(self, axes: list[str]) -> list[list[str]]:
        """Returns the table's rows for the steady step. Collectives of the same kind, axes and branch share a row."""
        # Each total holds the calls, the operand bytes, and the bytes sent over each axis.
        totals: dict[tuple[str, str, str], np.ndarray] = {}
        for collective, times in self._counted:
            if not collective.steady:
                continue
            notes = [f"branch {index + 1} of {count}" for index, count in collective.branch]
            if collective.times is None:
                notes.append("loop of unknown length, counted once")
            key = (collective.kind, ", ".join(collective.axes), ", ".join(notes))
            sent = [collective.sent_bytes.get(axis, 0) for axis in axes]
            per_call = np.array([1, collective.operand_bytes, *sent], np.int64)
            totals[key] = totals.get(key, 0) + times * per_call
        return [[kind, over, *(f"{n:,}" for n in row), note] for (kind, over, note), row in totals.items()]

    def _validate_axes(self, axes: Axes) -> tuple[str, ...]:
        names = axes if isinstance(axes, tuple) else (axes,)
        if not names or not all(name in self._shape for name in names):
            raise KeyError(f"The mesh has no axis {axes!r}. Use one of {tuple(self._shape)}.")
        return names

    def _num_workers(self, axes: tuple[str, ...]) -> int:
        return math.prod(self._shape[axis] for axis in axes)

    def _sent_ratios(self, kind: str, groups: Groups, axes: tuple[str, ...]) -> np.ndarray:
        """Returns the bytes that each worker sends per operand byte of a collective, with shape (W,)."""
        worker_of = np.ravel_multi_index([self._indices[a] for a in axes], [self._shape[a] for a in axes])
        sent = np.zeros(self._num_workers(axes))
        for group in groups:
            size, group_workers = len(group), worker_of[list(group)]
            workers, members = np.unique(group_workers, return_counts=True)
            if len(workers) == 1:
                continue
            if kind in IN_PAIRS:  # the group is (source, target)
                sent[group_workers[0]] += 1
            elif kind.endswith("all-to-all"):  # each device sends 1 / size to each one outside its worker
                sent[workers] += members * (size - members) / size
            else:
                ring_ratios = {
                    "all-reduce": 2 * (size - 1) / size,
                    "reduce-scatter": (size - 1) / size,
                    "all-gather": size - 1,
                    "collective-broadcast": 1,
                }
                sent[workers] += ring_ratios[kind]
        return sent

    def _sent_bytes(self, nodes: list[Node], axes: tuple[str, ...], *, steady: bool) -> np.ndarray:
        """Returns the bytes that each worker sends, in the steady-state branches or else in the most expensive ones."""
        total = np.zeros(self._num_workers(axes))
        for node in nodes:
            if isinstance(node, Exchange):
                total += node.operand_bytes * self._cached_sent_ratios(node.kind, node.groups, axes)
            elif isinstance(node, Loop):
                times = 1 if node.times is None else node.times  # a loop of unknown length counts once
                total += times * self._sent_bytes(node.body, axes, steady=steady)
            else:
                branches = [node.branches[self._steady_branch_index(node)]] if steady else node.branches
                by_branch = [self._sent_bytes(branch, axes, steady=steady) for branch in branches]
                total += np.max(by_branch, axis=0)
        return total

    def _steady_branch_index(self, choice: Choice) -> int:
        """Returns the branch that counts after a warm-up: the last if it has a collective, else that which sends most."""
        if choice.branches[-1]:
            return len(choice.branches) - 1
        sent = [self._sent_bytes(branch, tuple(self._shape), steady=True).sum() for branch in choice.branches]
        return int(np.argmax(sent))

    def _iter_collectives(
        self, nodes: list[Node], times: int, known: bool, branch: tuple[tuple[int, int], ...], steady: bool
    ) -> Iterator[tuple[Collective, int]]:
        """Yields each collective with its runs in a step.

        `known` says whether all loops around `nodes` have a static length.
        """
        for node in nodes:
            if isinstance(node, Exchange):
                shares = {
                    axis: self._cached_sent_ratios(node.kind, node.groups, (axis,)).max()
                    for axis in self._shape
                }
                sent = {axis: round(node.operand_bytes * share) for axis, share in shares.items() if share}
                if sent:  # XLA keeps some collectives over an axis of one device
                    collective = Collective(
                        kind=node.kind,
                        axes=tuple(sent),
                        operand_bytes=node.operand_bytes,
                        sent_bytes=sent,
                        times=times if known else None,
                        branch=branch,
                        steady=steady,
                        source=node.source,
                    )
                    yield collective, times
            elif isinstance(node, Loop):
                runs = 1 if node.times is None else node.times
                is_known = known and node.times is not None
                yield from self._iter_collectives(node.body, times * runs, is_known, branch, steady)
            else:
                chosen = self._steady_branch_index(node)
                for index, body in enumerate(node.branches):
                    inner = (*branch, (index, len(node.branches)))
                    yield from self._iter_collectives(body, times, known, inner, steady and index == chosen)


def traffic(compiled: Any, mesh: Mesh | AbstractMesh | None = None) -> Traffic:
    """Counts the bytes that a compiled step sends across each axis of its mesh, without running it.

    Bytes are those that ring algorithms send, as in `wire_bytes`. They count for the steady step, which takes the last
    branch of each conditional: the final density, after a warm-up. If the last branch
    sends nothing, the one that sends the most counts. So a step that gossips only now and then counts as one that does.
    `most` and the table also give the most that any choice of branches sends. A loop counts as often as it runs; if only
    the run can tell, it counts once and the table says so. SCAPE's loop runs once after its warm-up. What a kernel or a
    callback sends by itself is not seen.

    Args:
      compiled: `jax.jit(step).lower(...).compile()`, or the same of `nnx.jit` or `eqx.filter_jit`. A lowered program is
        compiled here.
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
    compiled = getattr(compiled, "compiled", compiled)  # Flax and Equinox wrap JAX's
    if not hasattr(compiled, "runtime_executable"):
        raise TypeError(
            f"traffic needs a compiled program, got {type(compiled).__name__}. "
            "Pass jax.jit(step).lower(*arguments).compile(), or the same of nnx.jit or eqx.filter_jit."
        )
    if not isinstance(mesh, Mesh | AbstractMesh | None):
        raise TypeError(f"mesh must be a jax.sharding.Mesh, got {type(mesh).__name__}.")
    text = compiled.as_text()
    if not text:
        raise ValueError(
            "This backend does not show its compiled programs, so their bytes cannot be counted."
        )
    program_meshes = _program_meshes(compiled)
    mesh = _infer_mesh(program_meshes) if mesh is None else mesh
    return Traffic(
        parse_collectives(text), dict(mesh.shape), _device_positions(mesh, program_meshes, num_devices(text))
    )


def _program_meshes(compiled: Any) -> list[Mesh]:
    """Returns the distinct meshes on which a compiled program's arguments and results are sharded."""
    shardings = jax.tree.leaves(compiled.input_shardings)
    with contextlib.suppress(ValueError):  # JAX cannot list the results of a program that updates references
        shardings += jax.tree.leaves(compiled.output_shardings)
    meshes = dict.fromkeys(x.mesh for x in shardings if isinstance(x, NamedSharding))
    return [mesh for mesh in meshes if isinstance(mesh, Mesh) and not mesh.empty]


def _infer_mesh(program_meshes: list[Mesh]) -> Mesh:
    """Returns the context's mesh, or else the only one that the program's shardings name. Raises ValueError otherwise."""
    if not (context_mesh := jax.sharding.get_mesh()).empty:
        return context_mesh
    shapes = list(dict.fromkeys(mesh.shape_tuple for mesh in program_meshes))
    if len(shapes) == 1:
        return program_meshes[0]
    listed = " and ".join(str(dict(x)) for x in shapes)
    problem = f"are on several meshes, {listed}" if shapes else "name no mesh"
    raise ValueError(
        f"The program's arguments and results {problem}. Pass the mesh whose axes you mean: traffic(compiled, mesh)."
    )


def _device_positions(mesh: Mesh | AbstractMesh, program_meshes: list[Mesh], devices: int) -> np.ndarray:
    """Returns the position of each of the program's devices in the flattened mesh."""
    if program_meshes and isinstance(mesh, Mesh):
        position = {device: i for i, device in enumerate(mesh.devices.flat)}
        if all(device in position for device in program_meshes[0].devices.flat):
            return np.array([position[device] for device in program_meshes[0].devices.flat])
    elif devices in (1, mesh.size):
        return np.arange(devices)
    raise ValueError(
        f"The program runs on {devices} devices that are not those of the mesh {dict(mesh.shape)}. "
        "Pass the mesh that it was compiled for: traffic(compiled, mesh)."
    )
