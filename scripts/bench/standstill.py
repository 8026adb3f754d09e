"""Stops or kills one of several processes in every phase of a run, and checks how all of them end.

    python scripts/bench/standstill.py --out runs/standstill
    python scripts/bench/standstill.py --strike kill --method sharded --processes 3 --phases compiling steps

For each phase a small run starts on several processes of this machine. At a random moment after it has reached the phase,
one process is killed, or stopped (SIGSTOP) and continued after --secs. After a stop the run must continue to its end, with
exit code 0 in all processes; after a kill all other processes must end with 75. Prints a line for each run. If one ends
otherwise, the exit code is 1 and its output stays in --out. Several runs train at the same time, since a stopped run mostly
waits. Their programs are compiled before, by an undisturbed run.
"""

import concurrent.futures
import dataclasses
import os
import pathlib
import random
import shutil
import signal
import sys
import time
from collections.abc import Callable
from typing import Literal

from scape_gasloc.commands import _cli
from scripts.bench._lib.processes import Group, last_step

Strike = Literal["stop", "kill"]

# Phase -> whether a run has reached it.
PHASES: dict[str, Callable[[Group, pathlib.Path], bool]] = {
    "starting": lambda group, run: True,
    "joining": lambda group, run: "waiting for" in group.told(0),
    "preparing": lambda group, run: run.exists(),
    "compiling": lambda group, run: "compiling" in group.told(0),
    "first step": lambda group, run: "first step after" in group.told(0),
    "steps": lambda group, run: last_step(run) >= 8,
    "evaluation": lambda group, run: "validation loss" in group.told(0),
    "saving": lambda group, run: any((run / "checkpoints").glob("*")),
    "ending": lambda group, run: last_step(run) >= _STEPS,
}
# Most leaves are dense, because compiling takes longer with each sparse one.
_SCAPE = ("--optimizer.block_size=256", "--optimizer.dense", "norm", "attention", "up", "gate")
METHODS: dict[str, tuple[str, ...]] = {
    "plain": ("--optimizer.name=adams",),
    "scape": _SCAPE,
    "sharded": ("--optimizer.sharded=True", *_SCAPE),
    "pairs": ("--outer.name=gasloc", "--outer.local_steps=2", "--optimizer.name=adams"),
}
_STEPS = 24


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Faults in small runs."""

    out: pathlib.Path = pathlib.Path("runs/standstill")
    """Folder for runs with a wrong end."""
    strike: Strike = "stop"
    """Stop or kill one process."""
    secs: float = 60.0
    """Seconds until a stopped process continues."""
    method: str = "pairs"
    """How the workers train: plain, scape, sharded or pairs (gossip)."""
    phases: tuple[str, ...] = tuple(PHASES)
    """Phases in which the fault happens, one run for each."""
    processes: int = 2
    """Number of processes, each with one worker."""
    at_once: int = 3
    """Number of runs at the same time."""
    seed: int = 0
    """Seed for the process and the moment."""
    end_secs: float = 600.0
    """Time in which a run must reach its phase, and then its end."""
    arguments: tuple[str, ...] = ()
    """Further arguments for scripts/pretrain.py."""


def arguments_of(settings: Settings) -> tuple[str, ...]:
    """Arguments of scripts/pretrain.py for each run."""
    changes = {
        "run.folder": "run",
        "data.cache": str(settings.out.absolute() / "data"),
        "run.steps": str(_STEPS),
        "eval.every": "6",
        "checkpoint.every": "5",
        "log.every": "2",
        "log.tensorboard": "False",
        "mesh.data": "1" if settings.method == "pairs" else str(settings.processes),
        "mesh.worker": str(settings.processes) if settings.method == "pairs" else "1",
        "data.global_batch": str(4 * settings.processes),
    }
    flags = (f"--{name}={value}" for name, value in changes.items())
    return ("--config", "tiny", *flags, *METHODS[settings.method], *settings.arguments)


def start(settings: Settings, name: str) -> Group:
    """Starts the processes of a run in a new folder of this name."""
    folder, compiled = settings.out / name.replace(" ", "-"), settings.out.absolute() / "compiled"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_COMPILATION_CACHE_DIR": str(compiled)}
    return Group(folder, arguments_of(settings), settings.processes, environment)


def strike(settings: Settings, phase: str) -> tuple[int, list[int | None]]:
    """Starts a run and stops or kills a process in this phase; returns the process and all exit codes."""
    rng = random.Random(f"{settings.seed} {phase}")
    victim = rng.randrange(settings.processes)
    with start(settings, phase) as group:
        folder = group.files[0].parent
        group.wait_until(lambda: PHASES[phase](group, folder / "run"), settings.end_secs)
        time.sleep(rng.random() * 2)
        if settings.strike == "kill":
            group.signal(victim, signal.SIGKILL)
        else:
            group.signal(victim, signal.SIGSTOP)
            time.sleep(settings.secs)
            group.signal(victim, signal.SIGCONT)
        return victim, group.codes(settings.end_secs)


def is_right(strike: Strike, victim: int, codes: list[int | None]) -> bool:
    """Whether all processes ended as documented; the others do not miss one that had ended before it was killed."""
    if strike == "stop" or codes[victim] == 0:
        return set(codes) == {0}
    return {code for index, code in enumerate(codes) if index != victim} == {75}


def main(settings: Settings) -> bool:
    """Runs all phases; returns whether all runs ended as documented."""
    unknown = [phase for phase in settings.phases if phase not in PHASES]
    if unknown or settings.method not in METHODS or settings.processes < 2:
        raise ValueError(
            f"phases must be among {', '.join(PHASES)}, the method among {', '.join(METHODS)} and processes at least 2; got "
            f"{', '.join(unknown) or 'known phases'}, {settings.method} and {settings.processes}."
        )
    failed = 0
    with start(settings, "undisturbed") as group:
        if any(group.codes(settings.end_secs)):
            raise ValueError(f"the undisturbed run failed:\n{group.told(0)[-2000:]}")
    with concurrent.futures.ThreadPoolExecutor(settings.at_once) as pool:
        runs = {pool.submit(strike, settings, phase): phase for phase in settings.phases}
        for run in concurrent.futures.as_completed(runs):
            phase, (victim, codes) = runs[run], run.result()
            folder, right = settings.out / phase.replace(" ", "-"), is_right(settings.strike, victim, codes)
            verdict = "as it must" if right else f"WRONG, see {folder}"
            fault = f"{settings.method}, {settings.strike} in {phase}"
            print(f"{fault}: process {victim}, exit codes {codes}: {verdict}", flush=True)
            if right:
                shutil.rmtree(folder)
            failed += not right
    return not failed


if __name__ == "__main__":
    sys.exit(0 if _cli.run(main, Settings, __doc__) else 1)
