"""Trains under faults at random moments, and compares the result with an undisturbed run.

    python scripts/bench/chaos.py --faults 10 --out runs/chaos
    python scripts/bench/chaos.py --faults 200 --minutes 60 --out docs/results/chaos
    python scripts/bench/chaos.py --method swarm --faults 200 --minutes 60 --out docs/results/chaos/swarm
    python scripts/bench/chaos.py --method swarm --faults 50 --arguments=--outer.payload_dtype=int4 --out runs/chaos-int4

A small run in rounds (or of SCAPE, --method scape) trains on several processes of this machine, and is hit by one fault
after the other: a process is killed, all are killed, one is stopped, one gets SIGTERM, one finds the disk full (by a limit
on the size of its files), the run's folder disappears, the newest checkpoint is cut short, or one of its bits flips. After
each fault all processes must end by themselves within --end-secs, and the run resumes from the last whole checkpoint. At the
end the losses of all steps must equal those of the undisturbed run, bit for bit. Writes chaos.md and chaos.json with kind,
step, exit codes, seconds to the end, and steps done again. These are at most the checkpoint interval, one more for a
checkpoint that was being written, and one more if the newest was damaged. The same seed draws the same faults. Programs are
compiled once and cached, so that most of the time goes into faults.

With --method two-machines the commands of docs/cluster.md fine-tune a tiny model on two hosts with separate disks, and
every fault kills one host or both.

With --method swarm four members train for --minutes behind shaped links (Linux with iproute2). A member is killed, stopped,
leaves, gets a slow link or a full disk, and comes back; a fifth joins; one with another model tries to; one with a
mistyped setting joins, and diverges, collapses or stalls. No round of the others may take twice its time, no checkpoint may
be lost, fewer than 1 in 1,000 sound proposals refused, and the loss must be at most 0.03 above an undisturbed run's.
"""

import dataclasses
import functools
import itertools
import math
import os
import pathlib
import random
import re
import resource
import shutil
import signal
import sys
import time
from typing import Any, Literal

from rich.console import Console

from scape_gasloc.checkpoint import _integrity, finished
from scape_gasloc.commands import _cli
from scape_gasloc.data.corpus import prepare_stdlib
from scripts.bench import _two_machines
from scripts.bench._chaos_report import markdown
from scripts.bench._lib.common import provenance, save, write_report
from scripts.bench._lib.processes import POLL_SECS, Group, last_step, losses
from scripts.bench._swarm import chaos as _swarm_chaos
from scripts.bench._swarm import chaos_report as _swarm_chaos_report

SIGNALS = {"kill one": signal.SIGKILL, "stop one": signal.SIGSTOP, "terminate one": signal.SIGTERM}
ON_FILES = ("cut a file", "flip a bit")
ON_FOLDERS = ("fill the disk", "take the folder")
KINDS = ("kill one", "kill all", "stop one", "terminate one", *ON_FOLDERS, *ON_FILES)
_MAX_FILE_BYTES = 1 << 13  # for a full disk: each process's part of a checkpoint is larger
_TAKEN = "taken"  # name of a folder that disappeared
_ENDLESS = 1_000_000  # steps of a run whose end is decided later


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Faults in a run."""

    out: pathlib.Path
    """Folder for chaos.md and chaos.json. The runs use a folder below it, which is removed at the end."""
    faults: int = 10
    """Number of faults, one after the other."""
    minutes: float = math.inf
    """Start no further fault after this time. A swarm trains so long; by default 18 s for each fault, and a minute."""
    method: Literal["rounds", "scape", "swarm", "two-machines"] = "rounds"
    """Train in rounds over random pairs, with SCAPE at density 0.1, as a swarm, which also takes kinds and seed, or as
    docs/cluster.md does, which takes neither kinds nor processes."""
    processes: int = 4
    """Number of processes, each with one worker."""
    kinds: tuple[str, ...] = KINDS
    """Kinds of faults to draw from."""
    steps_between: int = 10
    """Mean number of steps between two faults."""
    checkpoint_every: int = 4
    """Steps between checkpoints."""
    seed: int = 0
    """Seed of the faults and of the run."""
    end_secs: float = 120.0
    """Time in which all processes must end after a fault. One that hangs is noticed after 20 of its longest recent steps."""
    start_secs: float = 300.0
    """Time in which a run must start and reach the step of its fault."""
    arguments: tuple[str, ...] = ()
    """Further arguments for scripts/pretrain.py. A swarm's members get them, but its undisturbed runs do not."""


def main(settings: Settings) -> dict[str, Any]:
    """Runs both runs and writes the files; returns the content of chaos.json."""
    if settings.method == "swarm":
        return in_a_swarm(settings)
    if settings.method == "two-machines":
        return on_two_machines(dataclasses.replace(settings, processes=2))
    unknown = [kind for kind in settings.kinds if kind not in KINDS]
    if unknown or settings.faults < 1 or settings.processes < 2 or settings.steps_between < 1:
        raise SystemExit(
            f"kinds must be among {', '.join(KINDS)}, faults and steps-between at least 1, processes at least 2; got "
            f"{unknown or 'known kinds'}, {settings.faults}, {settings.steps_between} and {settings.processes}."
        )
    settings.out.mkdir(parents=True, exist_ok=True)
    console, work = Console(), settings.out / "work"
    shutil.rmtree(work, ignore_errors=True)
    for name in ("disturbed", "undisturbed"):
        (work / name).mkdir(parents=True)
    console.print(f"{settings.processes} processes start and compile; {settings.faults} faults follow ...")
    faults, steps = disturbed(settings, work / "disturbed", console)
    expected = undisturbed(settings, work / "undisturbed", steps)
    return compare(settings, faults, steps, expected, losses(work / "disturbed" / "run"))


def compare(
    settings: Settings,
    faults: list[dict[str, Any]],
    steps: int,
    expected: dict[int, float],
    actual: dict[int, float],
    **more: Any,
) -> dict[str, Any]:
    """Compares the losses of the two runs, writes the files and removes the runs."""
    different = sorted(
        step for step in expected.keys() | actual.keys() if expected.get(step) != actual.get(step)
    )
    names = ("method", "processes", "checkpoint_every", "end_secs", "seed")
    result = {
        **provenance("bench/chaos"),
        "steps": steps,
        **{name: getattr(settings, name) for name in names},
        "compared": len(expected),
        "different": different,
        **more,
        "faults": faults,
    }
    save(settings.out / "chaos.json", result, indent=1)
    (settings.out / "chaos.md").write_text(markdown(result))
    shutil.rmtree(settings.out / "work")
    Console().print(markdown(result).split("| | kind")[0], soft_wrap=True)
    return result


def on_two_machines(settings: Settings) -> dict[str, Any]:
    """`main` for the commands of docs/cluster.md."""
    work, rng = settings.out.absolute() / "work", random.Random(settings.seed)
    shutil.rmtree(work, ignore_errors=True)
    # The schedule needs the length in advance, and the run must outlast its faults.
    steps = (settings.faults + 2) * 2 * (settings.steps_between + settings.checkpoint_every)
    # With one checkpoint kept, pruning too early would leave the hosts none in common.
    flags = f"--run.steps {steps} --checkpoint.every {settings.checkpoint_every} --checkpoint.keep 1 --log.every 1"
    options = [*flags.split(), *settings.arguments], environment_of(settings), settings.start_secs + steps
    calm, hit = (_two_machines.Pair(work / name, *options) for name in ("undisturbed", "disturbed"))
    faults, until = [], time.monotonic() + 60 * settings.minutes
    for number, kind in zip(range(settings.faults), itertools.cycle(_two_machines.KINDS)):
        if time.monotonic() > until:
            break
        fault = hit.kill(kind, rng.randint(1, 2 * settings.steps_between), rng, settings.end_secs)
        faults.append({"number": number, **fault})
        print(f"{number + 1}/{settings.faults} {kind} at step {fault['step']}: {fault['codes']}", flush=True)
    final = {"undisturbed": calm.finish(), "disturbed": hit.finish()}
    expected, actual = losses(calm.runs[0]), losses(hit.runs[0])
    kept = expected == actual and final["undisturbed"] == final["disturbed"]
    return compare(settings, faults, steps, expected, actual, validation_loss=final, kept=kept)


def in_a_swarm(settings: Settings) -> dict[str, Any]:
    """`main` for a swarm."""
    kinds = _swarm_chaos.KINDS if settings.kinds == KINDS else settings.kinds
    minutes = 1 + 0.3 * settings.faults if settings.minutes == math.inf else settings.minutes
    if not kinds or set(kinds) - set(_swarm_chaos.KINDS) or settings.faults < 1 or not minutes > 1:
        raise SystemExit(
            f"kinds must be among {', '.join(_swarm_chaos.KINDS)}, faults at least 1 and minutes above 1; got "
            f"{', '.join(kinds)}, {settings.faults} and {minutes}."
        )
    work, environment = settings.out / "work", environment_of(settings)
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(parents=True)
    prepare_stdlib()
    result = provenance("bench/chaos") | _swarm_chaos.disturbed(
        work, settings.faults, kinds, minutes, settings.seed, environment, settings.arguments
    )
    steps = sum(row["steps"] for row in result["rounds"] if row["host"] != _swarm_chaos.BROKEN)
    seeds = range(settings.seed, settings.seed + 3)
    result["undisturbed"] = [_swarm_chaos.undisturbed(work, steps, seed, environment) for seed in seeds]
    result["kept"] = all(_swarm_chaos_report.verdicts(result).values())
    write_report(settings.out / "chaos.json", result, _swarm_chaos_report, Console())
    if result["kept"]:  # otherwise the members' output tells why
        shutil.rmtree(work)
    return result


def disturbed(settings: Settings, folder: pathlib.Path, console: Console) -> tuple[list[dict[str, Any]], int]:
    """Trains under faults and then to the end; returns the faults and the number of steps."""
    rng, environment, run = random.Random(settings.seed), environment_of(settings), folder / "run"
    faults: list[dict[str, Any]] = []
    kinds: list[str] = []
    until = time.monotonic() + 60 * settings.minutes
    for number in range(settings.faults):
        if time.monotonic() > until:
            break
        kinds = kinds or rng.sample(settings.kinds, len(settings.kinds))  # all kinds are equally frequent
        kind, done = kinds.pop(), last_step(run)
        at = done + rng.randint(1, 2 * settings.steps_between)
        if kind == "stop one":
            at = max(at, done + 24)  # the watchdog needs some steps to know how long one takes
        resumed = bool(finished(run))
        if not resumed and run.exists():
            shutil.rmtree(run)
        arguments = ("--resume", "run") if resumed else arguments_of(settings, _ENDLESS)
        with Group(folder, arguments, settings.processes, environment) as group:
            group.wait_until(functools.partial(is_ready, group, run, at, kind), settings.start_secs)
            time.sleep(rng.random() * 0.3)
            reached = last_step(run)
            check_resumed_step(faults, group)
            hit, began = strike(kind, group, run, rng), time.monotonic()
            if kind == "stop one":
                # The other processes must end by themselves; the stopped one can only end when it continues.
                stopped, deadline = int(hit.split()[1]), began + settings.end_secs
                others = [process for i, process in enumerate(group.processes) if i != stopped]
                while any(process.poll() is None for process in others) and time.monotonic() <= deadline:
                    time.sleep(POLL_SECS)
                group.signal(stopped, signal.SIGCONT)
            codes = group.codes(max(1.0, settings.end_secs - (time.monotonic() - began)))
            secs = time.monotonic() - began
            output = "\n".join(f"process {i}: {group.told(i)[-2000:]}" for i in range(settings.processes))
        bring_back(run)
        checkpoints = finished(run)
        going_on = checkpoints[-1] if checkpoints else 0
        if kind in ON_FILES:
            going_on = checkpoints[-2]
        few_lost = reached - going_on <= max_lost_steps(kind, settings)
        faults.append(
            {
                "number": number,
                "kind": kind,
                "hit": hit,
                "step": reached,
                "codes": codes,
                "secs": round(secs, 2),
                "going_on_from": going_on,  # by the folder; `check_resumed_step` compares it with the next start
                "lost_steps": max(0, reached - going_on),
                "as_documented": expected_codes(kind, hit, codes) and few_lost,
            }
        )
        console.print(
            f"{number + 1}/{settings.faults} {kind} ({hit}) at step {reached}: ended after {secs:.1f} s with {codes}, "
            f"goes on from {going_on}"
        )
        if not faults[-1]["as_documented"]:
            console.print(output, markup=False)
    steps = (last_step(run) + settings.checkpoint_every) // 2 * 2
    arguments = ("--resume", "run", "--run.steps", str(steps))
    with Group(folder, arguments, settings.processes, environment) as group:
        codes = group.codes(settings.start_secs + steps)
        if codes != [0] * settings.processes:
            raise RuntimeError(f"the run failed with the exit codes {codes}:\n{group.told(0)[-3000:]}")
        check_resumed_step(faults, group)
    return faults, steps


def undisturbed(settings: Settings, folder: pathlib.Path, steps: int) -> dict[int, float]:
    """Trains without faults; returns the losses."""
    arguments = arguments_of(settings, steps)
    with Group(folder, arguments, settings.processes, environment_of(settings)) as group:
        codes = group.codes(settings.start_secs + steps)
        if codes != [0] * settings.processes:
            raise RuntimeError(
                f"the undisturbed run failed with the exit codes {codes}:\n{group.told(0)[-3000:]}"
            )
    return losses(folder / "run")


def arguments_of(settings: Settings, steps: int) -> tuple[str, ...]:
    """Arguments of scripts/pretrain.py for a new run."""
    changes = {
        "run.folder": "run",
        "run.steps": str(steps),
        "run.seed": str(settings.seed),
        "run.hang_secs": "5",
        # The length of the run is not known at its start, so nothing may depend on it.
        "schedule.name": "constant",
        "schedule.warmup_fraction": "0",
        "optimizer.density_warmup_fraction": "0",
        "eval.every": "0",
        "log.every": "1" if settings.method == "scape" else "2",
        "log.tensorboard": "False",
        "checkpoint.every": str(settings.checkpoint_every),
        "checkpoint.keep": "3",
    }
    if settings.method == "scape":
        changes |= {"mesh.data": str(settings.processes), "mesh.worker": "1", "optimizer.block_size": "256"}
    else:
        changes |= {
            "outer.name": "gasloc",
            "outer.local_steps": "2",
            "outer.momentum": "0.9",  # a picked one would follow run.steps, which the runs do not start with alike
            "mesh.worker": str(settings.processes),
            "mesh.data": "1",
            "optimizer.name": "adams",
        }
    return ("--config", "tiny", *(f"--{k}={v}" for k, v in changes.items()), *settings.arguments)


def environment_of(settings: Settings) -> dict[str, str]:
    """Variables of the processes."""
    cache = str((settings.out / "work" / "compiled").absolute())
    return os.environ | {
        "JAX_PLATFORMS": "cpu",
        "JAX_COMPILATION_CACHE_DIR": cache,
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    }


def is_ready(group: Group, folder: pathlib.Path, step: int, kind: str) -> bool:
    """Whether this start of the run has reached the step of its fault."""
    if "first step after" not in group.told(0) or last_step(folder) < step:
        return False
    # After damage to the newest checkpoint, one must be left.
    return kind not in ON_FILES or len(sealed(folder)) > 1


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
    step = sealed(folder)[-1]
    # Damage to a checkpoint without checksums could not be noticed, so such a newer one is removed.
    for later in [s for s in finished(folder) if s > step]:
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


def sealed(folder: pathlib.Path) -> list[int]:
    """Steps of the checkpoints that have checksums."""
    return [
        step for step in finished(folder) if (folder / "checkpoints" / str(step) / _integrity.FILE).exists()
    ]


def expected_codes(kind: str, hit: str, codes: list[int | None]) -> bool:
    """Whether all processes ended with the documented exit codes."""
    if kind == "terminate one":
        return set(codes) == {143}
    if kind in ("kill one", "stop one"):
        victim = int(hit.split()[1])
        return all(code == 75 for index, code in enumerate(codes) if index != victim)
    if kind in ON_FOLDERS:
        return set(codes) == {74}
    return None not in codes


def max_lost_steps(kind: str, settings: Settings) -> int:
    """Steps that may have to be done again.

    These are an interval between checkpoints, one more for a checkpoint that was being written, one more if the newest is
    damaged, and the steps of a line of the log.
    """
    return (3 if kind in ON_FILES else 2) * settings.checkpoint_every + 2


def check_resumed_step(faults: list[dict[str, Any]], group: Group) -> None:
    """Records whether the start after the last fault resumed from the expected step."""
    if faults:
        match = re.search(r"resuming from step (\d+)", group.told(0))
        step = int(match[1]) if match else 0
        faults[-1]["as_documented"] &= step == faults[-1]["going_on_from"]


def bring_back(folder: pathlib.Path) -> None:
    """Restores a folder that disappeared."""
    taken = folder.with_name(_TAKEN)
    if taken.exists():
        shutil.rmtree(folder, ignore_errors=True)  # a process may have made a new one
        taken.rename(folder)


if __name__ == "__main__":
    result = _cli.run(main, Settings, __doc__)
    is_kept = result["kept"] if "kept" in result else not result["different"]
    sys.exit(0 if is_kept and all(f["as_documented"] for f in result["faults"]) else 1)
