"""Measures what grows with workers and leaves: compile time, collectives, memory, and the time of an overlapped step.

    python scripts/bench/scale.py --out runs/scale

It takes about half an hour, and resumes where it was stopped. The part `gpu` needs `make gpu-compile`. The parts `demo` and
`overlap` are wall-clock timings, which need an idle machine.
"""

import dataclasses
import multiprocessing
import pathlib
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

from scape_gasloc.commands import _cli
from scripts.bench._lib import journal, revisions, study
from scripts.bench._scale import memory, programs, trainer

_METHODS = ("adamw", "compress", "gasloc", "overlap", "scape")
_PARTS = ("cpu", "gpu", "demo", "collectives", "memory", "overlap")


@dataclasses.dataclass(frozen=True)
class _Settings:
    """Measures runs of the papers' size."""

    out: pathlib.Path
    """Folder for the measurements and their table."""
    parts: tuple[str, ...] = _PARTS
    """The rows to measure."""
    layers: int = 32
    """Layers of the model with the shapes of Llama 3 8B. Each has nine leaves."""


def _measure(out: pathlib.Path, function: Callable[..., Any], *arguments: Any) -> Any:
    """Returns a stored result, or computes it in a new process, which has no devices and no cached traces yet."""
    call = [function.__name__, *arguments]
    for row in journal.read(out / "runs.jsonl"):
        if row["call"] == call and revisions.is_reusable(row, _METHODS, out):
            return row["result"]
    print("measuring", *call, "...", flush=True)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        result = process.submit(function, *arguments).result()
    row = journal.add(out / "runs.jsonl", {"call": call, "result": result} | revisions.stamp(_METHODS))
    return row["result"]


def _rows(part: str, out: pathlib.Path, layers: int) -> Iterator[tuple[str, str]]:
    def ratio(secs: float, baseline: float) -> str:
        return f"{secs / baseline:.2f} ({secs:.3g} / {baseline:.3g} s)"

    def compile_secs(method: str) -> float:
        result = _measure(
            out, programs.compile_for_gpus if part == "gpu" else programs.compile_for_cpus, method, layers
        )
        return result["trace_secs"] + result["lower_secs"] + result["xla_secs"]

    if part in ("cpu", "gpu"):
        for method, name in {"scape": "SCAPE", "compress": "`compress`"}.items():
            yield (
                f"compile time of {name} for {part.upper()}s, over AdamW's",
                ratio(compile_secs(method), compile_secs("adamw")),
            )
    elif part == "demo":
        secs = [_measure(out, trainer.first_step_secs, bits) for bits in (2, 0)]
        yield "first step of `compress` with `--config demo`, over dense", ratio(*secs)
    elif part == "collectives":
        count = _measure(out, programs.round_collectives, 256, layers)
        yield "collectives in the program of random pairs, 256 workers", f"{count:,}"
    elif part == "memory":
        for name, function in {
            "peak of an export from 32 workers, in model sizes": memory.export_peak,
            "resizing GASLoC from 32 to 16, temporary bytes per parameter and device": memory.round_resize_bytes,
            "resizing `compress` from 64 to 60, all bytes per parameter and device": memory.compress_resize_bytes,
        }.items():
            yield name, f"{_measure(out, function):.1f}"
    else:
        plain, overlapped = (_measure(out, trainer.step_secs, x) for x in (False, True))
        for name, run in {"plain": plain, "overlapped": overlapped}.items():
            secs = [run["slow"]["step_secs"], plain["fast"]["step_secs"]]
            yield f"{name} step at 10 Mbit/s, over the plain one on a fast link", ratio(*secs)


def _main(settings: _Settings) -> None:
    if unknown := [x for x in settings.parts if x not in _PARTS]:
        raise ValueError(f"There is no part {unknown[0]!r}. Choose among {', '.join(_PARTS)}.")
    rows = [row for part in settings.parts for row in _rows(part, settings.out, settings.layers)]
    study.write_table(settings.out, "scale", [{"measure": name, "result": x} for name, x in rows])


if __name__ == "__main__":
    _cli.run(_main, _Settings, __doc__)
