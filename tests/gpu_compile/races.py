"""Finds data races in the PTX of a kernel that writes in place, which no interpreter shows: it runs a program as one thread.

The kernel's integer arithmetic is carried out for all threads of its first programs, with 0 for what is read from memory.
Each instruction counts once, whatever the branches, so a loop has only its first iteration. A byte that one warp reads and
another writes is a race, unless both belong to one program and a barrier lies between.
"""

import operator
import re
from collections import defaultdict

import numpy as np

PROGRAMS, WARP = 3, 32
_OPERATIONS = {
    "add": operator.add, "sub": operator.sub, "mul": operator.mul, "shl": operator.lshift, "shr": operator.rshift,
    "and": operator.and_, "or": operator.or_, "xor": operator.xor, "neg": operator.neg, "not": operator.invert,
    "min": np.minimum, "max": np.maximum,
    "mov": operator.pos, "cvt": operator.pos, "cvta": operator.pos,
    "mad": lambda a, b, c: a * b + c,
    "bfe": lambda x, first, bits: x >> first & (1 << bits) - 1,
    "selp": lambda a, b, which: np.where(which, a, b),
}  # fmt: skip
_COMPARISONS = {name: getattr(operator, name) for name in ("eq", "ne", "lt", "le", "gt", "ge")}
_INSTRUCTION = re.compile(r"(?:^|(?<=;))\s*(?:@(!?%p\d+)\s+)?([a-z][\w.:]*)([^;\n]*);", re.MULTILINE)


def _high_half(kind: str, a: np.ndarray, b: np.ndarray, addend=0) -> np.ndarray:
    """mul.hi and mad.hi, by which a compiler divides by a constant."""
    bits = int(kind[1:])
    lowest = -(1 << bits - 1) if kind[0] == "s" else 0
    a, b = ((x.astype(object) - lowest) % (1 << bits) + lowest for x in (a, b))
    return (a * b >> bits).astype(np.int64) + addend


def _in_order_of_execution(ptx: str) -> list[tuple[str, str, str]]:
    """The instructions, with their blocks in reverse postorder. In the text, a rotated loop's end precedes its start."""
    parts = re.split(r"^(\$L__BB\w+):", ptx, flags=re.MULTILINE)
    labels, blocks = ["entry", *parts[1::2]], [_INSTRUCTION.findall(x) for x in parts[::2]]
    seen, ordered = set(), []

    def visit(i: int) -> None:
        if i in seen or i == len(blocks):
            return
        seen.add(i)
        for _, instruction, target in blocks[i]:
            if instruction.startswith("bra"):
                visit(labels.index(target.strip()))
        if not any(
            not guard and instruction.startswith(("bra", "ret")) for guard, instruction, _ in blocks[i]
        ):
            visit(i + 1)
        ordered[:0] = blocks[i]

    visit(0)
    return ordered


class _Threads:
    """The registers of all threads. A predicate that depends on data is true wherever it could be."""

    def __init__(self, threads: int):
        self.program, thread = np.divmod(np.arange(PROGRAMS * threads), threads)
        self.warp = self.program * threads + thread // WARP
        self.known = {"%tid.x": thread, "%ctaid.x": self.program}
        self.guessed: dict[str, np.ndarray] = {}

    def __getitem__(self, name: str) -> np.ndarray:
        if re.fullmatch(r"-?\d+|0x[\dA-Fa-f]+", name):
            return np.full_like(self.warp, (int(name, 0) + 2**63) % 2**64 - 2**63)
        if name.startswith("!"):
            return 1 - self[name[1:]] if name[1:] in self.known else self["1"]
        return self.known.get(name, self.guessed.get(name, self[str(int(name.startswith("%p")))]))

    def run(self, words: list[str], result: str, *operands: str) -> None:
        values = [self[x] for x in operands]
        is_known = all(x in self.known or not x.startswith(("%", "{")) for x in operands)
        is_integer = not any(re.match(r"b?f\d", word) for word in words)
        for name in re.findall(r"%\w+", result):
            self.known.pop(name, None)
            self.guessed.pop(name, None)
        if words[:2] == ["ld", "param"]:  # each buffer begins at an address of its own
            self.known[result] = self[str(int(re.search(r"_(\d+)\]", operands[0])[1]) + 1 << 40)]
        elif words[0] == "setp" and is_integer and is_known:
            holds = _COMPARISONS[words[1]](*values[:2]).astype(int)
            self.known[result] = _OPERATIONS[words[2]](holds, values[2]) if values[2:] else holds
        elif words[0] in _OPERATIONS and is_integer:
            if is_known or "pred" not in words or words[0] not in ("xor", "not"):
                value = _high_half(words[-1], *values) if "hi" in words else _OPERATIONS[words[0]](*values)
                (self.known if is_known else self.guessed)[result] = value & 1 if "pred" in words else value


def races(ptx: str) -> int:
    """The number of bytes that are raced for."""
    threads = _Threads(int(re.search(r"\.(?:req|max)ntid (\d+)", ptx)[1]))
    barriers, accesses = 0, {"ld": defaultdict(set), "st": defaultdict(set)}
    for guard, instruction, operands in _in_order_of_execution(ptx):
        words = re.sub(r"::\w+", "", instruction).split(".")
        if words[0] in ("bar", "barrier") and "warp" not in words:
            barriers += 1
            continue
        if words[0] in accesses and "global" in words:
            base, offset = re.search(r"\[\s*(%\w+)\s*\+?\s*(-?\d*)\s*\]", operands).groups()
            lanes = next((int(word[1:]) for word in words if word in ("v2", "v4", "v8")), 1)
            size, active = lanes * int(words[-1][1:]) // 8, threads[guard or "1"] != 0
            addresses = threads[base] + int(offset or 0)
            assert (addresses[active] >> 39 > 0).all(), (
                f"the address of `{instruction} {operands}` is not understood"
            )
            for address, program, warp in np.stack([addresses, threads.program, threads.warp], 1)[
                active
            ].tolist():
                for byte in range(address, address + size):
                    accesses[words[0]][byte].add((program, warp, barriers))
        if words[0] != "st" and operands.lstrip("{ \t").startswith("%"):
            threads.run(words, *(x.strip() for x in re.findall(r"\s*\{[^}]*\}|[^,]+", operands)))
    assert accesses["ld"] and accesses["st"], "no access to memory is understood"
    return sum(
        any(
            a[0] != b[0] or (a[1] != b[1] and a[2] == b[2])
            for a in accesses["ld"].get(byte, ())
            for b in writers
        )
        for byte, writers in accesses["st"].items()
    )
