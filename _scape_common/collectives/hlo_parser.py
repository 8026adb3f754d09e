"""Parses the collectives, and the loops and conditionals around them, from the HLO text of a compiled program.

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
# These collectives list source-target pairs, while the others list replica groups.
IN_PAIRS = ("collective-permute", "send")

_HEAD = re.compile(r"(ENTRY )?%?([\w.\-]+) \(.*\{$")
# A type also contains brackets and spaces, but never a space followed by a word and a bracket.
_INSTRUCTION = re.compile(r"\s+(?:ROOT )?%?([\w.\-]+) = (.*?) ([a-z][\w\-]*)\((.*)")
_ARRAY = re.compile(r"\b(pred|[a-z]+(\d+)\w*)\[([^\]]*)\](\{[^}]*\})?")
_LIST_OF_LISTS = r"\{((?:\{[\d, ]*\},? ?)*)\}"
_IOTA = r"\[([\d,]+)\](?:T\(([\d,]+)\))?"


class Exchange(NamedTuple):
    """Describes one collective by its operand bytes per device, its replica groups and its JAX name stack (`source`)."""

    kind: str
    operand_bytes: int
    groups: Groups
    source: str


class Loop(NamedTuple):
    """Describes a loop whose body runs `times` times, which is None if the trip count is dynamic."""

    body: list[Node]
    times: int | None


class Choice(NamedTuple):
    """Describes a conditional by its branches in the order of `lax.switch`, so False comes before True."""

    branches: list[list[Node]]


Node = Exchange | Loop | Choice


class _Instruction(NamedTuple):
    result: str
    opcode: str
    rest: str


def num_devices(text: str) -> int:
    """Returns the number of devices that run the HLO program."""
    head = text.partition("\n")[0]
    return math.prod(map(int, re.findall(r"\b(?:num_partitions|replica_count)=(\d+)", head)))


def parse_collectives(text: str) -> list[Node]:
    """Returns the collectives of an HLO program in order, nested in the loops and conditionals that contain any.

    Raises:
      ValueError: the text is not HLO, or lists the devices of a collective in an unknown syntax.
    """
    computations, devices = _parse_hlo_computations(text), num_devices(text)
    if "ENTRY" not in computations:
        raise ValueError(f"The compiled program is not in XLA's HLO; its text begins with {text[:60]!r}.")

    def parse_computation(name: str) -> list[Node]:
        nodes: list[Node] = []
        for _, opcode, rest in computations[name].values():
            # An asynchronous operation is counted where it starts.
            opcode = opcode.removesuffix("-start")
            if opcode in KINDS and "is_host_transfer=true" not in rest:
                nodes.append(_parse_collective(opcode, rest, computations[name], devices))
            elif opcode == "while":
                trips = _trip_count(rest)
                for key, extra_runs in (("condition", 1), ("body", 0)):  # The last test ends the loop.
                    if body := parse_computation(_called_computation_names(rest, key)[0]):
                        nodes.append(Loop(body, None if trips is None else trips + extra_runs))
            elif opcode == "conditional":
                names = _called_computation_names(
                    rest, "branch_computations", "false_computation", "true_computation"
                )
                if any(branches := [parse_computation(branch) for branch in names]):
                    nodes.append(Choice(branches))
            elif opcode in ("call", "fusion", "async", "custom-call"):
                for called in _called_computation_names(rest, "to_apply", "calls", "called_computations"):
                    nodes += parse_computation(called)
        return nodes

    return parse_computation("ENTRY")


def _trip_count(attributes: str) -> int | None:
    """Returns how often a while loop runs, or None if XLA does not know. It leaves out a count of 0."""
    known = re.search(r'"known_trip_count":\{(?:"n":"?(\d+))?', attributes)
    return int(known[1] or 0) if known else None


def type_bytes(types: str) -> int:
    """Returns the bytes of all arrays in an HLO type, such as 131 for "(f32[4,8]{1,0}, s4[6]{0:E(4)})".

    An entry of fewer than 8 bits takes a whole byte, unless the layout packs it, which E(bits) says.
    """
    total = 0
    for _, width, dims, layout in _ARRAY.findall(types):
        packed = re.search(r"E\((\d+)\)", layout)
        bits = int(packed[1]) if packed else max(int(width or 8), 8)
        total += -(-bits * math.prod(_parse_integers(dims)) // 8)
    return total


def parse_replica_groups(attributes: str, devices: int) -> Groups:
    """Returns the groups of devices that an HLO collective connects, or raises ValueError for an unknown syntax.

    XLA writes ((0, 1), (2, 3)) as a list {{0,1},{2,3}}, as a range [2,2]<=[4], or as mesh['a'=2,'b'=2] {'b'}.
    """
    if listed := re.search(rf'(replica_groups|source_target_pairs)="?{_LIST_OF_LISTS}', attributes):
        key, text = listed.groups()
        groups = tuple(tuple(_parse_integers(group)) for group in re.findall(r"\{([\d, ]+)\}", text))
        means_all_devices = key == "replica_groups" and not groups
        return (tuple(range(devices)),) if means_all_devices else groups
    if iota := re.search(rf"replica_groups=\[\d+,(\d+)\]<={_IOTA}", attributes):
        group_size, shape, transpose = iota.groups()
        return _split_into_groups(_parse_iota_device_ids(shape, transpose), int(group_size))
    if mesh := re.search(r"replica_groups=mesh\[(.*?)\](?:, device_ids=\((.*?)\))? \{(.*?)\}", attributes):
        return _parse_mesh_groups(*mesh.groups())
    raise ValueError(
        f"The devices of this collective cannot be read, so its bytes cannot be counted: {attributes[:300]}"
    )


def _parse_hlo_computations(text: str) -> dict[str, dict[str, _Instruction]]:
    """Returns each computation's instructions by their names. The main computation is named "ENTRY"."""
    computations: dict[str, dict[str, _Instruction]] = {}
    instructions: dict[str, _Instruction] = {}
    for line in text.splitlines():
        if head := _HEAD.match(line):
            is_entry, name = head.groups()
            instructions = computations.setdefault("ENTRY" if is_entry else name, {})
        elif match := _INSTRUCTION.match(line):
            name, result, opcode, rest = match.groups()
            instructions[name] = _Instruction(result, opcode, rest)
    return computations


def _parse_collective(kind: str, rest: str, computation: dict[str, _Instruction], devices: int) -> Exchange:
    # Count the operands, since the result of an asynchronous collective also holds buffers that are not sent.
    names = re.findall(r"%([\w.\-]+)", re.split(r"\), [a-z_]+=", rest, maxsplit=1)[0])
    if kind == "ragged-all-to-all":  # the others are the output buffer, offsets and sizes
        names = names[:1]
    operand_bytes = sum(type_bytes(computation[name].result) for name in names)
    source = re.search(r'op_name="([^"]*)"', rest)
    return Exchange(kind, operand_bytes, parse_replica_groups(rest, devices), source[1] if source else "")


def _called_computation_names(attributes: str, *keys: str) -> list[str]:
    values = (re.search(rf", {key}=(\{{[^}}]*\}}|%?[\w.\-]+)", attributes) for key in keys)
    return [name for value in values if value for name in re.findall(r"[\w.\-]+", value[1])]


def _parse_mesh_groups(axes: str, device_ids: str | None, over: str) -> Groups:
    """Parses replica groups given as XLA mesh axes, where 'x':(2)4 is the factor 4 of axis x after a major factor 2."""
    sizes = {name: int(size) for name, size in re.findall(r"'([^']*)'=(\d+)", axes)}
    order = np.arange(math.prod(sizes.values()))
    if device_ids:
        iota = re.fullmatch(_IOTA, device_ids)
        order = _parse_iota_device_ids(iota[1], iota[2]) if iota else np.array(_parse_integers(device_ids))
    # Devices are in one group if their positions agree once the index along these axes is taken away.
    position = np.arange(order.size)
    group_key, group_size = position.copy(), 1
    for name, major, size in re.findall(r"'([^']*)'(?::\((\d+)\)(\d+))?", over):
        size = int(size or sizes[name])
        from_this_axis = list(sizes.values())[list(sizes).index(name) :]
        stride = math.prod(from_this_axis) // (int(major or 1) * size)
        group_key -= position // stride % size * stride
        group_size *= size
    return _split_into_groups(order[np.argsort(group_key, kind="stable")], group_size)


def _parse_iota_device_ids(shape: str, transposed: str | None) -> np.ndarray:
    dims = _parse_integers(shape)
    ids = np.arange(math.prod(dims)).reshape(dims)
    return (ids.transpose(_parse_integers(transposed)) if transposed else ids).reshape(-1)


def _split_into_groups(ids: np.ndarray, members: int) -> Groups:
    return tuple(map(tuple, ids.reshape(-1, members).tolist()))


def _parse_integers(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]
