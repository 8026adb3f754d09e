"""Times each method through each interface beside clipped AdamW, and each command, at two sizes.

    python scripts/bench/speed.py --out runs/speed
    python scripts/bench/speed.py --parts Linen --sizes small --methods compress --out runs/try

Times are CPU seconds, and need an idle machine. Four CPU devices are the workers, with 512 tokens each. A command
resumes where it was stopped. H100 needs `make gpu-compile`, but no GPU.
"""

import dataclasses
import itertools
import json
import os
import pathlib
import subprocess
import sys
from collections.abc import Iterator, Sequence

from scape_gasloc.commands import _cli
from scape_gasloc.simulate import gpu_compiler
from scripts.bench._lib import journal, revisions
from scripts.bench._lib.common import require_among
from scripts.bench._lib.processes import ROOT
from scripts.bench._lib.tables import Row, write_table
from scripts.bench._speed.interfaces import BASELINE, BUILDERS, OPTIMIZERS, OUTER
from scripts.bench._speed.steps import CPU_SIZES, H100

_METHODS = (*OPTIMIZERS, *OUTER)
_PARTS = (*BUILDERS, H100, "commands")
_WITHOUT_ROUNDS = ("pmap", H100)


def _in_new_process(module: str, *arguments: str) -> list[Row]:
    """Returns the lines of JSON that a module's `main` prints. Nothing that was traced or compiled before can help it."""
    module, uncached = f"scripts.bench._speed.{module}", {"JAX_ENABLE_COMPILATION_CACHE": "0"}
    if H100 in arguments:
        return gpu_compiler.run(module, *arguments, environment=uncached, timeout_secs=7200)
    environment = os.environ | uncached | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "4"}
    command = [sys.executable, "-c", f"import {module}; {module}.main(*{arguments!r})"]
    done = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    return [json.loads(line) for line in done.stdout.splitlines()]


def _measure(part: str, size: str, methods: Sequence[str], done: Sequence[Row]) -> list[Row]:
    """Returns the results that `done` lacks. That of a method has the baseline from the same process."""
    done = [x for x in done if (x["part"], x["size"]) == (part, size)]
    if part == "commands":
        return [] if done else _in_new_process("commands", size)
    left_out = {x["method"] for x in done}.union(OUTER if part in _WITHOUT_ROUNDS else ())
    if not (methods := [x for x in methods if x not in left_out]):
        return []
    baseline, *results = _in_new_process("steps", part, size, BASELINE, *methods)
    return [{"method": name, **x, "baseline": baseline} for name, x in zip(methods, results, strict=True)]


def _ratio(result: Row, *keys: str) -> str:
    if keys[0] not in result:
        return ""
    return f"{sum(result[key] for key in keys) / sum(result['baseline'][key] for key in keys):.2f}"


def _steps(results: Sequence[Row]) -> Iterator[Row]:
    """Yields each method's figures over AdamW's."""
    cells = {(x["part"], x["size"], x.get("method")): x for x in results}
    for cell in itertools.product(_PARTS, CPU_SIZES, _METHODS):
        if x := cells.get(cell):
            yield {
                "interface": x["part"],
                "leaves": CPU_SIZES[x["size"]].leaves,
                "method": x["method"],
                "tracing": _ratio(x, "trace"),
                "tracing and compiling": _ratio(x, "trace", "compile"),
                "step": _ratio(x, "step"),
                "peak memory": _ratio(x, "peak"),
                "operations": _ratio(x, "operations"),
            }


def _commands(results: Sequence[Row]) -> Iterator[Row]:
    """Yields each command's figures, for the small input and then for the large one."""
    for command in dict.fromkeys(x["command"] for x in results if "command" in x):
        sizes = [x for size in CPU_SIZES for x in results if (x.get("command"), x["size"]) == (command, size)]
        yield {
            "command": command,
            "CPU time": "; ".join(
                f"{x['secs']:.1f} s" if "secs" in x else f"{x['ratio']:.2f}" for x in sizes
            ),
            "peak memory": "; ".join(f"{x['peak'] / 1e9:.2f} GB" for x in sizes if "peak" in x),
        }


@dataclasses.dataclass(frozen=True)
class Settings:
    """The cost of the methods and commands."""

    out: pathlib.Path
    """Folder for the results and their tables."""
    parts: tuple[str, ...] = _PARTS
    """Interfaces, and the commands. H100 compiles Linen's step for eight of them, with wider models."""
    sizes: tuple[str, ...] = tuple(CPU_SIZES)
    """small has 39 leaves, and large has 291 and ten times the parameters."""
    methods: tuple[str, ...] = _METHODS
    """gasloc sends int4 and diloco int2, in rounds of four steps."""


def main(settings: Settings) -> None:
    require_among("parts", settings.parts, _PARTS)
    require_among("sizes", settings.sizes, CPU_SIZES)
    require_among("methods", settings.methods, _METHODS)
    path = settings.out / "results.jsonl"
    for size, part in itertools.product(settings.sizes, settings.parts):
        for result in _measure(part, size, settings.methods, journal.read(path)):
            journal.add(path, {"part": part, "size": size, **result, **revisions.stamp(())})
    write_table(settings.out, "steps", list(_steps(journal.read(path))))
    write_table(settings.out, "commands", list(_commands(journal.read(path))))


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
