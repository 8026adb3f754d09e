"""Reads what the stub has logged, and checks the pointers of each launch against the kernel's signature."""

import collections
import itertools
import json
import os
import re
from pathlib import Path
from typing import NamedTuple

# Functions that would have computed something. The driver's other defaults only configure, wait or free.
_COMPUTES = re.compile(
    r"[Gg]emm|trsm|Memcpy|Memset|Launch|cusolverDn[SDX](?!et)|nccl(Bcast|Broadcast|Reduce)"
)


class Pointer(NamedTuple):
    """An argument of a launch, and how far from it the kernel has read and written."""

    address: int
    read_bytes: int
    written_bytes: int


def pointer_fault(signature, launch):
    """Returns how a launch violates a signature, or None if it fits."""
    pointers = [
        Pointer(*x) for x in launch["arguments"] if x[0]
    ]  # Triton adds null pointers for scratch memory
    if launch["blocks"] != signature["programs"]:
        return f"{launch['blocks']} blocks for {signature['programs']} programs"
    # Mosaic GPU orders a kernel's parameters by their first use.
    orders = itertools.permutations(pointers) if signature["language"] == "mosaic" else [pointers]
    return min((_fault_in_order(signature, x) for x in orders), key=bool)


def _fault_in_order(signature, pointers):
    operands, outputs, in_place = signature["operands"], signature["outputs"], signature["in_place"]
    if len(pointers) - len(operands) - len(outputs) not in (0, len(in_place)):
        return f"{len(pointers)} pointers for {len(operands)} operands and {len(outputs)} outputs"
    # Some launchers also pass the arrays that are replaced.
    replaced, results = pointers[len(operands) : -len(outputs)], pointers[-len(outputs) :]
    if replaced and [x.address for x in replaced] != [results[i].address for i in in_place]:
        return "an output is not in the place of the array that it replaces"
    buffers = [(f"operand {i}", pointers[i], size) for i, size in enumerate(operands)]
    buffers += [(f"output {i}", results[i], size) for i, size in enumerate(outputs)]
    for name, x, size in buffers:
        if max(x.read_bytes, x.written_bytes) > size:
            return f"{name} has {size} bytes, but is accessed as {x}"
        if x.written_bytes and name.startswith("operand"):
            return f"{name} is written"
    for (first, a, a_size), (second, b, b_size) in itertools.combinations(buffers, 2):
        if second.startswith("output") and a.address < b.address + b_size and b.address < a.address + a_size:
            return f"{first} overlaps {second}"
    return None


class Log:
    def __init__(self, file):
        self.events = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []

    @classmethod
    def current(cls):
        """Returns the log of the machine on which this process runs."""
        return cls(Path(os.environ["STUB_FOLDER"], "log.jsonl"))

    def of(self, event):
        return [x for x in self.events if x["event"] == event]

    def launches(self):
        """Yields the name and the event of each launch of one of our kernels, and the signatures that it was traced with."""
        signatures = collections.defaultdict(dict)
        for x in self.of("signature"):
            signatures[x["kernel"]][str(x)] = x
        for x in self.of("launch"):
            if (name := re.sub(r"(_batched|_mosaic_gpu|_kernel|_+\d+)*$", "", x["kernel"])) in signatures:
                yield name, x, list(signatures[name].values())

    def kernels(self):
        return collections.Counter(name for name, _, _ in self.launches())

    def kernels_in_training(self):
        """Returns the kernels that have been launched more often than for their verification."""
        verified = collections.Counter(x["kernel"] for x in self.of("signature") if x["verifies"])
        return set(self.kernels() - verified)

    def faults(self):
        """Lists what a card would have refused, what the stub could not compute, and launches that fit no signature."""
        found = [x["message"] for x in self.of("fault")]
        found += [
            f"the stub lacks {x['function']}" for x in self.of("ignored") if _COMPUTES.search(x["function"])
        ]
        for name, launch, signatures in self.launches():
            if all(pointer_fault(x, launch) for x in signatures):
                found.append(
                    f"{name}: {'; or '.join(sorted({pointer_fault(x, launch) for x in signatures}))}"
                )
        return list(dict.fromkeys(found))

    def sent_bytes(self, start=0):
        """Returns the most bytes that a device has sent from NCCL's call number `start` on, counted as in rings."""
        sent = collections.Counter()
        for x in self.of("nccl")[start:]:
            others = 1 - 1 / x["ranks"]
            ratios = {"all-reduce": 2 * others, "all-gather": x["ranks"] - 1, "send": 1}
            sent[x["device"]] += x["bytes"] * ratios.get(x["kind"], others)
        return round(max(sent.values(), default=0))
