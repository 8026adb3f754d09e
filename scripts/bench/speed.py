"""Times each method through each interface beside clipped AdamW, and each command beside a plain script, at two sizes.

    python scripts/bench/speed.py --out runs/speed
    python scripts/bench/speed.py --parts Linen --sizes small --methods compress --out runs/try

Times are CPU seconds, and need an idle machine. Four CPU devices are the workers, with 512 tokens each. A command
resumes where it was stopped. H100 needs `make gpu-compile`, but no GPU. PyTorch needs `make test-torch`, and compares
the hook with plain DDP on two ranks. The last tables are the five worst ratios, and what grows faster than its input.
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
from scripts.bench._speed import hook
from scripts.bench._speed.hook import PYTORCH
from scripts.bench._speed.interfaces import BASELINE, BUILDERS, OPTIMIZERS, OUTER
from scripts.bench._speed.steps import CPU_SIZES, H100, WIDE, WIDE_SIZES

_METHODS = (*OPTIMIZERS, *OUTER)
_PARTS = (*BUILDERS, WIDE, H100, PYTORCH, "commands", "calls")
_METHODS_OF = dict.fromkeys(("pmap", WIDE, H100), (*OPTIMIZERS,)) | {PYTORCH: ("compress",)}
# A result is measured again when one of its method's rules in revisions.py has changed.
_RULES = {"scape": ["compensated"], "scape-paper": ["scape"]} | {
    x: [x] for x in ("compress", "onebit", *OUTER)
}
# Each is the sum of these keys of a result.
_MEASURES = {
    "tracing": ("trace",),
    "tracing and compiling": ("trace", "compile"),
    "step": ("step",),
    "CPU time": ("secs",),
    "peak memory": ("peak",),
    "operations": ("operations",),
}


def _in_new_process(module: str, *arguments: str) -> list[Row]:
    """Returns the lines of JSON that a module's `main` prints. Nothing that was traced or compiled before can help it."""
    module, uncached = f"scripts.bench._speed.{module}", {"JAX_ENABLE_COMPILATION_CACHE": "0"}
    if H100 in arguments:
        return gpu_compiler.run(module, *arguments, environment=uncached, timeout_secs=7200)
    environment = os.environ | uncached | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "4"}
    command = [sys.executable, "-c", f"import {module}; {module}.main(*{arguments!r})"]
    done = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    return [json.loads(line) for line in done.stdout.splitlines()]


def _measure(part: str, size: str, methods: Sequence[str], done: Sequence[Row]) -> Iterator[Row]:
    """Yields the results that `done` lacks.

    Each method shares a process with its baseline alone, since XLA compiles more slowly after other large programs.
    """
    done = [x for x in done if (x["part"], x["size"]) == (part, size)]
    if part in ("commands", "calls"):
        yield from [] if done else _in_new_process(part, size)
        return
    for method in methods:
        if method in _METHODS_OF.get(part, _METHODS) and all(method != x["method"] for x in done):
            baseline, result = (
                hook.measure(CPU_SIZES[size])
                if part == PYTORCH
                else _in_new_process("steps", part, size, BASELINE, method)
            )
            yield {"method": method, **result, "baseline": baseline}


def _ratios(result: Row, other: Row) -> dict[str, float]:
    """Returns the measures of a result over those of another one."""
    return {
        measure: sum(result[key] for key in keys) / sum(other[key] for key in keys)
        for measure, keys in _MEASURES.items()
        if keys[0] in result
    }


def _name(result: Row) -> str:
    return result.get("command") or f"{result['method']}, {result['part']}"


def _steps(results: Sequence[Row]) -> Iterator[Row]:
    """Yields each method's figures over AdamW's."""
    cells = {(x["part"], x["size"], x.get("method")): x for x in results}
    for cell in itertools.product(_PARTS, CPU_SIZES, _METHODS):
        if x := cells.get(cell):
            ratios = {measure: f"{ratio:.2f}" for measure, ratio in _ratios(x, x["baseline"]).items()}
            shown = {measure: ratios.get(measure, "") for measure in _MEASURES if measure != "CPU time"}
            yield {
                "interface": x["part"],
                "leaves": CPU_SIZES[x["size"]].leaves,
                "method": x["method"],
            } | shown


def _commands(results: Sequence[Row]) -> Iterator[Row]:
    """Yields each command's figures over its baseline's, and in brackets its own."""
    for x in results:
        if "command" in x:
            ratios = _ratios(x, x["baseline"])
            yield {
                "command": x["command"],
                "size": x["size"],
                "CPU time": f"{ratios['CPU time']:.2f} ({x['secs']:.2f} s)",
                "peak memory": f"{ratios['peak memory']:.2f} ({x['peak'] / 1e9:.2f} GB)"
                if "peak" in x
                else "",
            }


def _worst(results: Sequence[Row]) -> Iterator[Row]:
    """Yields the five with the highest ratio of time or memory, each at its worse size. Tracing counts with compiling."""
    ranked = sorted(
        (ratio, _name(x), x["size"], measure)
        for x in results
        for measure, ratio in _ratios(x, x["baseline"]).items()
        if measure not in ("tracing", "operations")
    )
    highest = {row[1]: row for row in ranked}  # the last one of each name stays
    for ratio, name, size, measure in sorted(highest.values(), reverse=True)[:5]:
        yield {"of": name, "size": size, "measure": measure, "ratio": f"{ratio:.2f}"}


def _input(result: Row, measure: str) -> int:
    """Returns the size of the input: a program grows with the leaves, and its work and memory with the parameters."""
    if "input" in result:
        return result["input"]
    size = (WIDE_SIZES if result["part"] in (WIDE, H100) else CPU_SIZES)[result["size"]]
    return size.parameters if measure in ("step", "peak memory") else size.leaves


def _superlinear(results: Sequence[Row]) -> Iterator[Row]:
    """Yields the measures that grow faster than their input from the small size to the large one."""
    small_ones = {_name(x): x for x in results if x["size"] == "small"}
    for large in results:
        if large["size"] == "large" and (small := small_ones.get(_name(large))):
            of_baseline = _ratios(large["baseline"], small["baseline"])
            for measure, growth in _ratios(large, small).items():
                if growth > (of_input := _input(large, measure) / _input(small, measure)):
                    growths = {
                        "growth": growth,
                        "the input's": of_input,
                        "the baseline's": of_baseline[measure],
                    }
                    yield {"of": _name(large), "measure": measure} | {
                        k: f"{x:.1f}" for k, x in growths.items()
                    }


@dataclasses.dataclass(frozen=True)
class Settings:
    """The cost of the methods and commands."""

    out: pathlib.Path
    """Folder for the results and their tables."""
    parts: tuple[str, ...] = _PARTS
    """wide and H100 only compile Linen's step, of up to 2.6 B parameters. calls are saving, restoring and sampling."""
    sizes: tuple[str, ...] = tuple(CPU_SIZES)
    """small has 39 leaves, and large has 291 and ten times the parameters."""
    methods: tuple[str, ...] = _METHODS
    """gasloc sends int4 and diloco int2, in rounds of four steps."""


def main(settings: Settings) -> None:
    require_among("parts", settings.parts, _PARTS)
    require_among("sizes", settings.sizes, CPU_SIZES)
    require_among("methods", settings.methods, _METHODS)
    if PYTORCH in settings.parts:
        hook.python_with_torch()  # fails now rather than after the other parts
    path = settings.out / "results.jsonl"

    def results() -> list[Row]:
        return [x for x in journal.read(path) if revisions.is_current(x, path)]

    for size, part in itertools.product(settings.sizes, settings.parts):
        for result in _measure(part, size, settings.methods, results()):
            rules = _RULES.get(result.get("method", ""), ())
            journal.add(path, {"part": part, "size": size, **result, **revisions.stamp(rules)})
    tables = {"steps": _steps, "commands": _commands, "worst": _worst, "superlinear": _superlinear}
    for name, rows_of in tables.items():
        write_table(settings.out, name, list(rows_of(results())))
    if not any(_superlinear(results())):
        print("\nNothing that was measured at both sizes grows faster than its input.")


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
