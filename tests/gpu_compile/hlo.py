"""What an optimized HLO text says about its entry computation: the operations, and the bytes that each reads and writes.

Of an operand that a fusion only slices the slices count, of a buffer that it updates in place the update, as XLA's own
cost analysis has it. A kernel's operands count whole: what it really touches is known only to who wrote it.
"""

import math
import re
from collections.abc import Iterator
from typing import NamedTuple

_BYTES = {"pred": 1, "s8": 1, "u8": 1, "s16": 2, "u16": 2, "bf16": 2, "f16": 2, "s32": 4, "u32": 4, "f32": 4}
_SHAPE = re.compile(r"\b([a-z]+\d*)\[([\d,]*)\]")
_LINE = re.compile(r"\s*(ROOT )?%?([\w.\-]+) = (\(.*?\)|\S+) ([\w\-]+)\(([^)]*)\)(.*)")
_HEAD = re.compile(r"^(?:ENTRY )?%?([\w.\-]+) \(.*\{$")
_CALLS = re.compile(r"calls=%?([\w.\-]+)")
_IN_PLACE = {"dynamic-update-slice": 1, "scatter": 2}  # the place of the operand that they write
_NAMES_ONLY = ("parameter", "constant", "bitcast", "get-tuple-element", "tuple")
_KERNEL = re.compile(r'op_name="[^"]*?/(\w+)/(?:mpmd_map|triton_kernel_call)"')
# Of Mosaic GPU, then of jax-triton.
KERNEL_CALLS = ("mosaic_gpu_v2", "triton_kernel_call", "triton_kernel_call_ffi")


class _Line(NamedTuple):
    root: bool
    name: str
    result: str
    opcode: str
    operands: list[str]
    rest: str


class Operation(NamedTuple):
    """One instruction that does something.

    Attributes:
      name: its opcode; for a kernel of ours the kernel's name, for another custom call its target.
      bytes: read and written.
      operands: types of the operands, "f32[4,320]{1,0}".
      result: type of the result.
      source: op_name, the path of JAX functions that it comes from.
      label: its own name in the text.
      uses: names of the operands.
    """

    name: str
    bytes: int
    operands: list[str]
    result: str
    source: str
    label: str
    uses: list[str]


def shape_bytes(types: str) -> int:
    """Bytes of all arrays named in a type, "(f32[4,320]{1,0}, s32[])" -> 5124."""
    return sum(
        _BYTES[kind] * math.prod(int(n) for n in dims.split(",") if n)
        for kind, dims in _SHAPE.findall(types)
        if kind in _BYTES
    )


def _computations(text: str) -> dict[str, list[_Line]]:
    found: dict[str, list[_Line]] = {}
    lines: list[_Line] = []
    for line in text.splitlines():
        if head := _HEAD.match(line):
            lines = found.setdefault("ENTRY" if line.startswith("ENTRY") else head[1], [])
        elif match := _LINE.match(line):
            root, name, result, opcode, operands, rest = match.groups()
            names = [part.split(" ")[-1].lstrip("%") for part in operands.split(", ") if part]
            names = [re.sub(r"/\*.*?\*/", "", part).lstrip("%") for part in names]
            lines.append(_Line(bool(root), name, result, opcode, names, rest))
    return found


def _fusion_bytes(name: str, computations: dict[str, list[_Line]]) -> int:
    """Read and written by a fused computation."""
    lines = computations[name]
    by_name = {line.name: line for line in lines}

    def origin(name: str) -> str:
        line = by_name.get(name)
        return origin(line.operands[0]) if line is not None and line.opcode == "bitcast" else name

    total = sum(_read(line, lines, computations) for line in lines if line.opcode == "parameter")
    (root,) = [line for line in lines if line.root]
    results = (
        [by_name[origin(x)] for x in root.operands]
        if root.opcode == "tuple"
        else [by_name[origin(root.name)]]
    )
    for line in results:
        written = by_name[origin(line.operands[_IN_PLACE[line.opcode]])] if line.opcode in _IN_PLACE else line
        total += shape_bytes(written.result)
    return total


def _read(value: _Line, lines: list[_Line], computations: dict[str, list[_Line]]) -> int:
    """The bytes of a value that the lines of its computation read."""

    def part(user: _Line, place: int) -> int:
        if user.opcode in ("bitcast", "pad"):
            return _read(user, lines, computations)
        if user.opcode == "fusion":
            inner = computations[_CALLS.search(user.rest)[1]]
            parameter = next(x for x in inner if x.opcode == "parameter" and x.operands == [str(place)])
            return _read(parameter, inner, computations)
        if user.opcode in ("slice", "dynamic-slice", "gather") and place == 0:
            return shape_bytes(user.result)
        return 0 if user.opcode in _IN_PLACE and place == 0 else shape_bytes(value.result)

    parts = [part(user, i) for user in lines for i, name in enumerate(user.operands) if name == value.name]
    return min(sum(parts), shape_bytes(value.result))


def entry_operations(text: str) -> list[Operation]:
    """The instructions of the entry computation that do something, in the order they are scheduled."""
    return _operations("ENTRY", _computations(text))


def executed_operations(text: str, true_share: float) -> list[tuple[float, Operation]]:
    """(runs per step, instruction), also inside loops and branches, if each `cond` is true in this share of the steps."""
    computations = _computations(text)

    def walk(name: str, times: float) -> Iterator[tuple[float, Operation]]:
        attributes = {line.name: line.rest for line in computations[name]}
        for op in _operations(name, computations):
            rest = attributes[op.label]
            if op.name == "while":
                known = re.search(r'"known_trip_count":\{"n":"(\d+)"', rest)
                trips = int(known[1]) if known else 1
                yield from walk(re.search(r"body=%?([\w.\-]+)", rest)[1], times * trips)
            elif op.name == "conditional":
                listed = re.search(r"branch_computations=\{%?(\S+), %?(\S+)\}", rest)
                named = (re.search(rf"{x}_computation=%?([\w.\-]+)", rest)[1] for x in ("false", "true"))
                for branch, share in zip(
                    listed.groups() if listed else named, (1 - true_share, true_share), strict=True
                ):
                    yield from walk(branch, times * share)
            else:
                assert op.name != "call", rest
                yield times, op

    return list(walk("ENTRY", 1))


def _operations(computation: str, computations: dict[str, list[_Line]]) -> list[Operation]:
    types, found = {}, []
    for line in computations[computation]:
        types[line.name] = line.result
        if line.opcode in _NAMES_ONLY:
            continue
        uses, operands = line.operands, [types.get(x, "") for x in line.operands]
        called = _CALLS.search(line.rest)
        # JAX 0.12 makes a fusion of a kernel and the slices that it reads.
        inner = computations[called[1]] if called and "kind=kCustom" in line.rest else []
        if call := next((x for x in inner if x.opcode == "custom-call" and _KERNEL.search(x.rest)), None):
            operands = [next(x.result for x in inner if x.name == name) for name in call.operands]
            line = call._replace(name=line.name)
        target = re.search(r'custom_call_target="([^"]+)"', line.rest)
        ours = target is not None and target[1] in KERNEL_CALLS
        kernel = _KERNEL.search(line.rest) if ours else None
        name = kernel[1] if kernel else target[1] if target and not ours else line.opcode
        moved = shape_bytes(line.result) + sum(map(shape_bytes, operands))
        if name.startswith("__cublas"):  # its last result is room to work in
            moved -= shape_bytes(line.result.rpartition(", ")[2])
        if line.opcode == "fusion" and called:
            moved = _fusion_bytes(called[1], computations)
        source = re.search(r'op_name="([^"]*)"', line.rest)
        found.append(
            Operation(name, moved, operands, line.result, source[1] if source else "", line.name, uses)
        )
    return found
