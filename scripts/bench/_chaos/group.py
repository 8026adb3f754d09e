"""Strikes a run of several processes with one fault after the other, and resumes it after each."""

import functools
import os
import pathlib
import random
import re
import resource
import shutil
import signal
import time
from typing import Any

from scape_gasloc.checkpoint import _integrity, finished_steps
from scripts.bench._chaos.settings import END_SECS, START_SECS, Settings
from scripts.bench._lib.processes import POLL_SECS, Group, cache_variables, last_step, losses

SIGNALS = {"kill one": signal.SIGKILL, "stop one": signal.SIGSTOP, "terminate one": signal.SIGTERM}
ON_FILES = ("cut a file", "flip a bit")
ON_FOLDERS = ("fill the disk", "take the folder")
KINDS = ("kill one", "kill all", "stop one", "terminate one", *ON_FOLDERS, *ON_FILES)
_MAX_FILE_BYTES = 1 << 13  # for a full disk: each process's part of a checkpoint is larger
_TAKEN = "taken"  # name of a folder that disappeared
_ENDLESS = 1_000_000  # steps of a run whose end is decided later


# The length of the run is not known at its start, so nothing may depend on it: no schedule, and no picked outer step.
# A density warm-up of 0 would mean the default, which is shorter in a short run.
_COMMON = (
    "--config tiny --run.folder run --run.hang_secs 5 --schedule.name constant --schedule.warmup_fraction 0 "
    "--eval.every 0 --log.tensorboard False --checkpoint.keep 3"
)
_METHODS = {
    "scape": "--mesh.data {} --mesh.worker 1 --optimizer.block_size 256 --optimizer.density_warmup_fraction 1e-9 "
    "--log.every 1",
    "rounds": "--mesh.worker {} --mesh.data 1 --optimizer.name adams --outer.name gasloc --outer.local_steps 2 "
    "--outer.momentum 0.9 --log.every 2",
}


def run(settings: Settings) -> dict[str, Any]:
    """Returns the faults, and the losses of the disturbed and the undisturbed run by step."""
    kinds = settings.kinds or KINDS
    disturbed, undisturbed = settings.work / "disturbed", settings.work / "undisturbed"
    rng, faults, bag = random.Random(settings.seed), list[dict[str, Any]](), list[str]()
    for _ in settings.fault_numbers():
        bag = bag or rng.sample(kinds, len(kinds))  # all kinds are equally frequent
        faults.append(_train_into_fault(settings, disturbed, bag.pop(), faults, rng))
        print(faults[-1], flush=True)
    steps = (last_step(disturbed / "run") + settings.checkpoint_every) // 2 * 2
    with _start(settings, disturbed, steps) as group:
        _time_restart(faults, group)
        group.finish(START_SECS + steps)
        check_resumed_step(faults, group)
    with _start(settings, undisturbed, steps) as group:
        group.finish(START_SECS + steps)
    return {
        "faults": faults,
        "disturbed": losses(disturbed / "run"),
        "undisturbed": losses(undisturbed / "run"),
    }


def _start(settings: Settings, folder: pathlib.Path, steps: int) -> Group:
    """Resumes the run in a folder, or starts it anew if it has no checkpoint."""
    folder.mkdir(exist_ok=True)
    arguments = ["--resume", "run"]
    if not finished_steps(folder / "run"):
        shutil.rmtree(folder / "run", ignore_errors=True)
        flags = f"{_COMMON} {_METHODS[settings.method].format(settings.processes)} --run.seed {settings.seed}"
        arguments = [*flags.split(), f"--checkpoint.every={settings.checkpoint_every}", *settings.arguments]
    environment = os.environ | cache_variables(settings.work / "compiled")
    return Group(folder, (*arguments, f"--run.steps={steps}"), settings.processes, environment)


def _train_into_fault(
    settings: Settings, folder: pathlib.Path, kind: str, earlier: list[dict[str, Any]], rng: random.Random
) -> dict[str, Any]:
    """Starts the run, strikes it some steps later, and describes how it ended."""
    run_folder, steps = folder / "run", rng.randint(1, 2 * settings.steps_between)
    # The watchdog needs some steps to know how long one takes.
    at = last_step(run_folder) + (max(steps, 24) if kind == "stop one" else steps)
    with _start(settings, folder, _ENDLESS) as group:
        _time_restart(earlier, group)
        group.wait_until(functools.partial(is_ready, group, run_folder, at, kind), START_SECS)
        time.sleep(rng.random() * 0.3)
        reached = last_step(run_folder)
        check_resumed_step(earlier, group)
        hit, began = strike(kind, group, run_folder, rng), time.monotonic()
        if kind == "stop one":
            _continue_after_the_others(group, int(hit.split()[1]))
        codes = group.codes(max(1.0, END_SECS - (time.monotonic() - began)))
    bring_back(run_folder)
    checkpoints = [0, *finished_steps(run_folder)]
    going_on = checkpoints[-2 if kind in ON_FILES else -1]
    # An interval between checkpoints, one more for a save under way, one more for damage, and a line of the log.
    most_lost = (3 if kind in ON_FILES else 2) * settings.checkpoint_every + 2
    return {
        "kind": kind,
        "hit": hit,
        "step": reached,
        "codes": codes,
        "secs": round(time.monotonic() - began, 2),
        "going_on_from": going_on,  # by the folder; `check_resumed_step` compares it with the next start
        "lost_steps": max(0, reached - going_on),
        "as_documented": has_documented_codes(kind, hit, codes) and reached - going_on <= most_lost,
    }


def _time_restart(faults: list[dict[str, Any]], group: Group) -> None:
    """Records the seconds from the start after the last fault to the end of its first step."""
    began = time.monotonic()
    group.wait_until(lambda: "first step after" in group.output(0), START_SECS)
    if faults:
        faults[-1]["restart_secs"] = round(time.monotonic() - began, 2)


def _continue_after_the_others(group: Group, stopped: int) -> None:
    """The other processes must end by themselves. The stopped one can only end when it continues."""
    others = [process for i, process in enumerate(group.processes) if i != stopped]
    deadline = time.monotonic() + END_SECS
    while any(process.poll() is None for process in others) and time.monotonic() <= deadline:
        time.sleep(POLL_SECS)
    group.signal(stopped, signal.SIGCONT)


def is_ready(group: Group, folder: pathlib.Path, step: int, kind: str) -> bool:
    """Returns whether this start of the run has reached the step of its fault."""
    if "first step after" not in group.output(0) or last_step(folder) < step:
        return False
    # After damage to the newest checkpoint, one must be left.
    return kind not in ON_FILES or len(sealed_steps(folder)) > 1


def strike(kind: str, group: Group, folder: pathlib.Path, rng: random.Random) -> str:
    """Causes a fault; returns what it hit."""
    victim = rng.randrange(len(group.processes))
    if kind in SIGNALS:
        group.signal(victim, SIGNALS[kind])
        return f"process {victim}"
    if kind == "fill the disk":
        limits = (_MAX_FILE_BYTES, _MAX_FILE_BYTES)
        resource.prlimit(group.processes[victim].pid, resource.RLIMIT_FSIZE, limits)
        return f"process {victim}"
    if kind == "take the folder":
        folder.rename(folder.with_name(_TAKEN))
        return "the run's folder"
    for index in range(len(group.processes)):
        group.signal(index, signal.SIGKILL)
    if kind == "kill all":
        return "all processes"
    group.codes(10.0)
    step = sealed_steps(folder)[-1]
    # Damage to a checkpoint without checksums could not be noticed, so such a newer one is removed.
    for later in [s for s in finished_steps(folder) if s > step]:
        shutil.rmtree(folder / "checkpoints" / str(later))
    newest = folder / "checkpoints" / str(step)
    files = (
        p for p in newest.rglob("*") if p.is_file() and p.stat().st_size > 0 and p.name != _integrity.FILE
    )
    path = rng.choice(sorted(files))
    content = bytearray(path.read_bytes())
    if kind == "cut a file":
        content = content[: rng.randrange(len(content))]
    else:
        content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
    path.write_bytes(content)
    return path.relative_to(folder).as_posix()


def sealed_steps(folder: pathlib.Path) -> list[int]:
    """Returns the steps of the checkpoints that have checksums."""
    return [
        step
        for step in finished_steps(folder)
        if (folder / "checkpoints" / str(step) / _integrity.FILE).exists()
    ]


def has_documented_codes(kind: str, hit: str, codes: list[int | None]) -> bool:
    """Returns whether all processes ended with the documented exit codes."""
    if kind == "terminate one":
        return set(codes) == {143}
    if kind in ("kill one", "stop one"):
        victim = int(hit.split()[1])
        return all(code == 75 for index, code in enumerate(codes) if index != victim)
    if kind in ON_FOLDERS:
        return set(codes) == {74}
    return None not in codes


def check_resumed_step(faults: list[dict[str, Any]], group: Group) -> None:
    """Records whether the start after the last fault resumed from the expected step."""
    if faults:
        match = re.search(r"resuming from step (\d+)", group.output(0))
        step = int(match[1]) if match else 0
        faults[-1]["as_documented"] &= step == faults[-1]["going_on_from"]


def bring_back(folder: pathlib.Path) -> None:
    """Restores a folder that disappeared."""
    taken = folder.with_name(_TAKEN)
    if taken.exists():
        shutil.rmtree(folder, ignore_errors=True)  # a process may have made a new one
        taken.rename(folder)
