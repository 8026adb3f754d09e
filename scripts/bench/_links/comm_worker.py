"""One worker of comm.py: compiles and times the programs of a method, by commands in lines of JSON on stdin.

{"prepare": METHOD}    -> {"bytes": ..., "steps": ...}; frees the previous method, unless that was prepared with "keep": true
{"take": METHOD}       -> {}; goes back to a kept method
{"alone": REPEATS}     -> {"alone": [seconds], "compute": [seconds]} on this worker; all workers start together
{"whole": REPEATS}     -> {"secs": ..., "sent_bytes": ..., "sent_packets": ...} of one step or round, by the interface's
counters {"trace": true}        -> {"events": [[HLO operation, thread, start, end]]} of one step, in seconds
"""

import dataclasses
import pathlib
import tempfile
import time
from typing import Any

import jax
import tyro
from jax.sharding import Mesh

from _scape_common.memory.heap import keep_heap
from scape_gasloc import models
from scape_gasloc.data import make_loader
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.distributed import join
from scape_gasloc.distributed.programs import compile_once
from scape_gasloc.launch.interface import sent
from scape_gasloc.launch.workers import answer, commands
from scripts.bench._links import comm_methods as methods
from scripts.bench.round import model


@dataclasses.dataclass(frozen=True, kw_only=True)
class Task:
    """Settings that all methods and workers share."""

    million: float = 5.0
    """Size of the model, a byte-level Llama with 4 layers, in millions of parameters."""
    rows: int = 4
    """Sequences of 32 bytes in a worker's step."""
    local_steps: int = 10
    """Inner steps of a round (DiLoCo, GASLoC)."""
    cache: pathlib.Path = pathlib.Path("runs/compiled")
    """Folder for compiled programs. One worker compiles for all, and later benches reuse them."""


def main(task: Task) -> None:
    """Answers commands until there are no more."""
    keep_heap()
    join()
    compile_once(task.cache)
    config, workers = model(task.million), jax.process_count()
    mesh = Mesh(jax.devices()[:workers], ("all",))
    loader = make_loader(
        prepare_stdlib().train,
        global_batch=task.rows * workers,
        length=config.max_length,
        seed=0,
        num_workers=workers,
        process_index=jax.process_index(),
        process_count=workers,
        vocab_size=config.vocab_size,
    )
    answer(parameters=models.num_params(config), jax=jax.__version__)
    kept: dict[str, methods.Measured] = {}
    running: methods.Measured | None = None
    for command in commands():
        if "prepare" in command:
            running = None
            running = methods.make(command["prepare"], config, mesh, lambda: next(loader), task.local_steps)
            if command.get("keep"):
                kept[command["prepare"]] = running
            answer(bytes=running.bytes, steps=running.steps)
        if "take" in command:
            running = kept[command["take"]]
            answer()
        assert running is not None
        if "alone" in command:
            secs: dict[str, list[float]] = {"alone": [], "compute": []}
            for _ in range(command["alone"]):
                for name in secs:
                    methods.together()
                    secs[name].append(timed(getattr(running, name)))
            answer(**secs)
        if "whole" in command:
            repeats, counter = command["whole"], sent()
            methods.together()
            before, start = counter(), time.perf_counter()
            for _ in range(repeats):
                running.whole()
            step_secs = (time.perf_counter() - start) / repeats
            methods.together()  # a worker that has received all may still be sending
            after = counter()
            answer(
                secs=step_secs,
                sent_bytes=(after.bytes - before.bytes) / repeats,
                sent_packets=(after.packets - before.packets) / repeats,
            )
        if "trace" in command:
            methods.together()
            answer(events=traced(running.whole))
    loader.close()


def traced(function: Any) -> list[list[Any]]:
    """Runs the function; returns (HLO operation, number of the thread, start, end) of all that XLA ran, in seconds."""
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0
    with tempfile.TemporaryDirectory() as folder:
        with jax.profiler.trace(folder, profiler_options=options):
            function()
        (file,) = pathlib.Path(folder).rglob("*.xplane.pb")
        data = jax.profiler.ProfileData.from_file(str(file))
    lines = [line for plane in data.planes for line in plane.lines]
    events = [
        [event.name, number, event.start_ns * 1e-9, event.end_ns * 1e-9]
        for number, line in enumerate(lines)
        for event in line.events
        if any(name == "hlo_op" for name, _ in event.stats)
    ]
    first = min(start for _, _, start, _ in events)
    return sorted(([op, n, a - first, b - first] for op, n, a, b in events), key=lambda event: event[2])


def timed(function: Any) -> float:
    """Seconds of a call."""
    start = time.perf_counter()
    function()
    return time.perf_counter() - start


if __name__ == "__main__":
    main(tyro.cli(Task, description=__doc__))
