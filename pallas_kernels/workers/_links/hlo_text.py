"""The collectives in the text of a compiled program (XLA's HLO), with the loops and conditionals around them.

JAX offers the compiled program only as text. Devices are named in it by their position in the program's mesh, not by id.
"""

import math
import re
from typing import NamedTuple

import numpy as np

Groups = tuple[tuple[int, ...], ...]

KINDS = (
    "all-reduce", "all-gather", "reduce-scatter", "all-to-all", "ragged-all-to-all", "collective-broadcast",
    "collective-permute", "send",
)  # fmt: skip
# These name pairs of a source and a target, the others groups.
IN_PAIRS = ("collective-permute", "send")

_HEAD = re.compile(r"(ENTRY )?%?([\w.\-]+) \(.*\{$")
# A type holds brackets and blanks too, but never a blank before a word and a bracket.
_INSTRUCTION = re.compile(r"\s+(?:ROOT )?%?([\w.\-]+) = (.*?) ([a-z][\w\-]*)\((.*)")
_ARRAY = re.compile(r"\b(pred|[a-z]+(\d+)\w*)\[([^\]]*)\](\{[^}]*\})?")
_IOTA = r"\[([\d,]+)\](?:T\(([\d,]+)\))?"


class Exchange(NamedTuple):
    """One collective; `operand_bytes` are those of one device, and `source` is the path of JAX functions that made it."""

    kind: str
    operand_bytes: int
    groups: Groups
    source: str


class Loop(NamedTuple):
    """A body that runs so many times; None if the count is known only at run time."""

    body: "list[Part]"
    times: int | None


class Choice(NamedTuple):
    """A conditional, with its branches in the order of `lax.switch`: that for False stands before that for True."""

    branches: "list[list[Part]]"


Part = Exchange | Loop | Choice


class _Instruction(NamedTuple):
    result: str
    opcode: str
    rest: str


def num_devices(text: str) -> int:
    """The number of devices that run the program."""
    head = text.partition("\n")[0]
    return math.prod(map(int, re.findall(r"\b(?:num_partitions|replica_count)=(\d+)", head)))


def parts_of(text: str) -> list[Part]:
    """What the program does between devices, in its order. Loops and conditionals without a collective are left out.

    Raises:
      ValueError: the text is not HLO, or spells the devices of a collective in a way that is not known here.
    """
    computations, devices = _computations(text), num_devices(text)
    if "ENTRY" not in computations:
        raise ValueError(f"The compiled program is not in XLA's HLO; its text begins with {text[:60]!r}.")

    def inside(name: str) -> list[Part]:
        found: list[Part] = []
        for _, opcode, rest in computations[name].values():
            # An asynchronous operation is counted where it starts.
            opcode = opcode.removesuffix("-start")
            if opcode in KINDS and "is_host_transfer=true" not in rest:
                found.append(_exchange(opcode, rest, computations[name], devices))
            elif opcode == "while":
                count = re.search(r'"known_trip_count":\{(?:"n":"?(\d+))?', rest)
                for key, further in (("condition", 1), ("body", 0)):
                    if body := inside(_called(rest, key)[0]):
                        found.append(Loop(body, int(count[1] or 0) + further if count else None))
            elif opcode == "conditional":
                names = _called(rest, "branch_computations", "false_computation", "true_computation")
                if any(branches := [inside(branch) for branch in names]):
                    found.append(Choice(branches))
            elif opcode in ("call", "fusion", "async", "custom-call"):
                for called in _called(rest, "to_apply", "calls", "called_computations"):
                    found += inside(called)
        return found

    return inside("ENTRY")


def type_bytes(types: str) -> int:
    """Bytes of all arrays in a type: "(f32[4,8]{1,0}, s4[6]{0:E(4)})" has 131.

    An entry of fewer than 8 bits takes a whole byte, unless the layout packs it, which E(bits) says.
    """
    total = 0
    for _, width, dims, layout in _ARRAY.findall(types):
        packed = re.search(r"E\((\d+)\)", layout)
        bits = int(packed[1]) if packed else max(int(width or 8), 8)
        total += -(-bits * math.prod(_numbers(dims)) // 8)
    return total


def groups_of(attributes: str, devices: int) -> Groups:
    """The groups, or pairs, of devices that the attributes of a collective name.

    Raises:
      ValueError: they are spelled in a way that is not known here.
    """
    if listed := re.search(
        r'(?:replica_groups|source_target_pairs)="?\{((?:\{[\d, ]*\},? ?)*)\}', attributes
    ):
        groups = tuple(tuple(_numbers(group)) for group in re.findall(r"\{([\d, ]+)\}", listed[1]))
        return groups if groups or listed[0].startswith("source") else (tuple(range(devices)),)
    if iota := re.search(rf"replica_groups=\[\d+,(\d+)\]<={_IOTA}", attributes):
        return _rows(_iota(iota[2], iota[3]), int(iota[1]))
    if mesh := re.search(r"replica_groups=mesh\[(.*?)\](?:, device_ids=\((.*?)\))? \{(.*?)\}", attributes):
        return _groups_of_mesh(*mesh.groups())
    raise ValueError(
        f"The devices of this collective cannot be read, so its bytes cannot be counted: {attributes[:300]}"
    )


def _computations(text: str) -> dict[str, dict[str, _Instruction]]:
    found: dict[str, dict[str, _Instruction]] = {}
    instructions: dict[str, _Instruction] = {}
    for line in text.splitlines():
        if head := _HEAD.match(line):
            instructions = found.setdefault("ENTRY" if head[1] else head[2], {})
        elif match := _INSTRUCTION.match(line):
            instructions[match[1]] = _Instruction(match[2], match[3], match[4])
    return found


def _exchange(kind: str, rest: str, computation: dict[str, _Instruction], devices: int) -> Exchange:
    # From the operands, since the result of an asynchronous form also holds buffers that are not sent.
    names = re.findall(r"%([\w.\-]+)", re.split(r"\), [a-z_]+=", rest, maxsplit=1)[0])
    if kind == "ragged-all-to-all":  # the others are the output buffer, offsets and sizes
        names = names[:1]
    operand_bytes = sum(type_bytes(computation[name].result) for name in names)
    source = re.search(r'op_name="([^"]*)"', rest)
    return Exchange(kind, operand_bytes, groups_of(rest, devices), source[1] if source else "")


def _called(attributes: str, *keys: str) -> list[str]:
    values = (re.search(rf", {key}=(\{{[^}}]*\}}|%?[\w.\-]+)", attributes) for key in keys)
    return [name for value in values if value for name in re.findall(r"[\w.\-]+", value[1])]


def _groups_of_mesh(axes: str, device_ids: str | None, over: str) -> Groups:
    """Groups along some axes of a mesh of XLA's own. 'x':(2)4 is the factor 4 of the axis x, after a major factor 2."""
    sizes = {name: int(size) for name, size in re.findall(r"'([^']*)'=(\d+)", axes)}
    order = np.arange(math.prod(sizes.values()))
    if device_ids:
        iota = re.fullmatch(_IOTA, device_ids)
        order = _iota(iota[1], iota[2]) if iota else np.array(_numbers(device_ids))
    # Devices are in one group if their positions agree once the index along these axes is taken away.
    position = np.arange(order.size)
    first, members = position.copy(), 1
    for name, major, size in re.findall(r"'([^']*)'(?::\((\d+)\)(\d+))?", over):
        size = int(size or sizes[name])
        stride = math.prod(list(sizes.values())[list(sizes).index(name) :]) // (int(major or 1) * size)
        first -= position // stride % size * stride
        members *= size
    return _rows(order[np.argsort(first, kind="stable")], members)


def _iota(shape: str, transposed: str | None) -> np.ndarray:
    dims = _numbers(shape)
    ids = np.arange(math.prod(dims)).reshape(dims)
    return (ids.transpose(_numbers(transposed)) if transposed else ids).reshape(-1)


def _rows(ids: np.ndarray, members: int) -> Groups:
    return tuple(map(tuple, ids.reshape(-1, members).tolist()))


def _numbers(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]
