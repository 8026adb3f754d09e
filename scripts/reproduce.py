"""Trains the rows of a table of the SCAPE or GASLoC paper, one after another or as Slurm jobs.

    python scripts/reproduce.py --config llama500m --slurm="--partition gh"
    python scripts/reproduce.py --config gasloc134m --rows gasloc-1peer diloco --learning-rates 1e-3 2e-3 4e-3
    scape-gasloc compare runs/gasloc134m/*

Each row trains in runs/CONFIG/ROW, and all further flags are settings of `scape-gasloc train`. Repeating the command
resumes unfinished rows, and skips those that are finished or in Slurm's queue. The exit code is 1 if a row failed, and 2 if
the command was refused and nothing was started.

A setting cannot override what defines a row, such as DAdam's single local step. A folder that holds a run with other
settings is refused, except for those of logging, checkpoints, accumulation and the like. A row that fails does not stop the
others, and is reported at the end, or under Slurm when you repeat the command. This trial takes a few minutes on a CPU:

    python scripts/reproduce.py --config gasloc134m --out runs/trial --model.preset tiny --model.vocab_size 257 \\
        --data.source stdlib --data.global_batch 8 --data.length 16 --run.steps 60
"""

import argparse
import dataclasses
import hashlib
import itertools
import math
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from scape_gasloc._files import on_disk
from scape_gasloc._shell_commands import here, quote_path
from scape_gasloc.checkpoint.runs import load_config
from scape_gasloc.commands import pretrain
from scape_gasloc.commands.pretrain import parse_flags
from scape_gasloc.config import Config, dotted, preset, read_settings
from scape_gasloc.config._outer_section import WITHOUT_STEP
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.report import CONFIG_FILE, read_run
from scape_gasloc.report.progress import amount
from scape_gasloc.train import _disk_space, preflight

_Settings = dict[str, Any]
_SCRIPTS = Path(__file__).resolve().parent
_TOO_LONG = (
    "for ever, since it asks for more than the partition's time limit. Cancel it, and add a --time to --slurm"
)
_PAIRS: _Settings = {"outer.name": "gasloc", "outer.topology": "random_pairs"}
_ONE_STEP: _Settings = {"outer.local_steps": 1, "outer.learning_rate": 0.9, "outer.momentum": 0.2}
_SPARSE: _Settings = {"outer.topology": "random_ring", "outer.peers": 4, "outer.payload_density": 0.09}
_SCAPE: dict[str, _Settings] = {
    "adamw": {"optimizer.name": "adamw"},
    "adams": {"optimizer.name": "adams"},
    "scape-d0.1": {"optimizer.name": "scape", "optimizer.density": 0.1},
    "scape-d0.01": {"optimizer.name": "scape", "optimizer.density": 0.01},
}
# These are not in the paper's table, so they train only if --rows names them.
_OURS = {
    f"ours-compensated-d{x}": _SCAPE[f"scape-d{x}"] | {"optimizer.rule": "compensated"} for x in (0.1, 0.01)
}
_SCAPE |= _OURS
_GASLOC: dict[str, _Settings] = {
    "gasloc-1peer": _PAIRS,
    "gasloc-2peer": _PAIRS | {"outer.topology": "random_ring"},
    "gasloc-ring": _PAIRS | {"outer.topology": "ring"},
    "diloco": {"outer.name": "diloco"},
    "local-dadam": {"outer.name": "local_dadam", "outer.momentum": 0},
    "adamw": {"outer.name": "none"},
    "gasloc-h1": _PAIRS | _ONE_STEP,
    "dadam": {"outer.name": "dadam", "outer.local_steps": 1},
    "spice": _PAIRS | _ONE_STEP | _SPARSE,
}
_TABLES = {"gpt345m": _SCAPE, "llama500m": _SCAPE, "gasloc134m": _GASLOC, "gasloc551m": _GASLOC}
_OUTER_STEP = ("outer.learning_rate", "outer.momentum")
# A row's values of these are starting points. Its others define it, so no flag overrides them.
_TUNABLE = (*_OUTER_STEP, "outer.peers", "outer.payload_density")
# These would turn a row that lacks them into another method, or have no effect on it.
_OF_SOME_ROWS = ("outer.peers", "outer.payload_density", "optimizer.density")
_OPTION_FOR = {"run.folder": "--out", "mesh.data": "--workers", "mesh.worker": "--workers"}
# These leave a row the same experiment, so a repeated command may change them.
_MAY_CHANGE = (
    "log.", "checkpoint.every", "checkpoint.keep", "eval.every", "run.hang_secs", "data.cache", "data.accumulate",
    "mesh.platform", "model.remat",
)  # fmt: skip


@dataclasses.dataclass(frozen=True)
class _Row:
    """Holds a run of the table, with the trainer's flags that follow --config or --resume."""

    folder: Path
    config: Config
    flags: list[str]

    @property
    def has_begun(self) -> bool:
        return (self.folder / CONFIG_FILE).is_file()

    @property
    def job_name(self) -> str:
        """Identifies the row in Slurm's queue, also beside the same row of another table."""
        return f"{self.folder.name}-{hashlib.sha256(bytes(self.folder)).hexdigest()[:8]}"

    @property
    def logs(self) -> Path:
        """Lies beside the table's folder, so that OUT/* matches only runs."""
        return Path(f"{self.folder.parent}-logs", self.folder.name)


def _parse(arguments: list[str] | None) -> tuple[argparse.Namespace, _Settings]:
    """Returns this script's options, and the trainer's dotted settings."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    rows = f"by default all of the paper's. SCAPE has {', '.join(_SCAPE)}. GASLoC has {', '.join(_GASLOC)}"
    parser.add_argument("--config", required=True, choices=_TABLES, help="the paper's model")
    parser.add_argument("--rows", nargs="+", metavar="ROW", help=rows)
    parser.add_argument("--learning-rates", nargs="+", type=float, metavar="RATE", help="one run for each")
    parser.add_argument("--workers", nargs="+", type=int, metavar="N", help="one run for each; by default 8")
    parser.add_argument("--out", help="the folder of the rows; by default runs/CONFIG")
    parser.add_argument(
        "--slurm", nargs="?", const="", metavar="OPTIONS",
        help='submit a job for each run, with a node for each worker; --slurm="..." adds options of sbatch',
    )  # fmt: skip
    parser.add_argument("--dry-run", action="store_true", help="show each row's state, and start nothing")
    parser.add_argument("--config-file", metavar="FILE", help="further settings of the trainer")
    options, flags = parser.parse_known_args(arguments)
    options.out = on_disk(options.out or f"runs/{options.config}", "--out")
    # The file becomes flags, so that editing it does not change the jobs that wait in the queue.
    file = read_settings(options.config_file).values if options.config_file else {}
    return options, {**file, **parse_flags(flags, default=Config(), prog=here("scape-gasloc train"))}


def _takes(row: _Settings, key: str) -> bool:
    """Returns whether a setting that the user gave applies to a row."""
    outer = row.get("outer.name")
    if (outer == "none" and key.startswith("outer.")) or (outer in WITHOUT_STEP and key in _OUTER_STEP):
        return False
    return key in _TUNABLE if key in row else key not in _OF_SOME_ROWS


def _select(options: argparse.Namespace, given: _Settings) -> dict[str, _Settings]:
    """Returns the settings of the chosen rows, with those of the user that apply to each."""
    table = _TABLES[options.config]
    names = options.rows or [name for name in table if name not in _OURS]
    if unknown := [name for name in names if name not in table]:
        raise ValueError(f"{options.config} has no row {unknown[0]}. Its --rows are {' '.join(table)}.")
    if options.learning_rates and "schedule.learning_rate" in given:
        raise ValueError("--learning-rates and --schedule.learning_rate set the same rate. Give only one.")
    for key in given:
        if key in _OPTION_FOR:
            raise ValueError(f"--{key} is set for each row. Use {_OPTION_FOR[key]} instead.")
        exempt = [name for name in names if not _takes(table[name], key)]
        if exempt == names:
            raise ValueError(f"--{key} applies to none of these rows. Leave it out, and choose with --rows.")
        if exempt:
            print(f"--{key} does not apply to {', '.join(exempt)}.")
    return {name: table[name] | {k: x for k, x in given.items() if _takes(table[name], k)} for name in names}


def _make_rows(options: argparse.Namespace, given: _Settings) -> list[_Row]:
    """Returns all runs, or raises ValueError if the trainer would refuse the settings or miss the data of one."""
    base, rows = preset(options.config), {}
    grid = _select(options, given).items(), options.workers or [base.mesh.workers]
    for (name, values), workers, rate in itertools.product(*grid, options.learning_rates or [None]):
        name += f"-w{workers}" * (workers != base.mesh.workers) + f"-lr{rate}" * (rate is not None)
        axis = "mesh.data" if values.get("outer.name", "none") == "none" else "mesh.worker"
        # Both axes are given, because each batch script sets one to its number of nodes.
        values = values | {"mesh.data": 1, "mesh.worker": 1} | {axis: workers}
        values |= {} if rate is None else {"schedule.learning_rate": rate}
        folder = options.out.resolve() / name
        try:
            config = pretrain.parse(["--config", options.config, *shlex.split(as_flags(values))])[0]
        except ValueError as error:
            raise ValueError(f"row {name}: {error}") from error
        if problem := preflight.missing_data(config):
            raise ValueError(f"{problem}\n    docs/reproduce.md has the commands for the papers' data.")
        values |= _absolute_paths(config) | {"run.folder": folder}
        rows[name] = row = _Row(folder, config, shlex.split(as_flags(values)))
        if row.has_begun:
            _require_same_experiment(row)
    return list(rows.values())


def _absolute_paths(config: Config) -> _Settings:
    """Returns the settings that name local paths, for Slurm's tasks, which run in the folder of their logs."""

    def absolute(name: str) -> str:
        return os.path.realpath(name) if name != "stdlib" and os.path.exists(name) else name

    paths = {
        "data.source": tuple(map(absolute, config.data.sources)),
        "data.cache": config.data.cache and os.path.realpath(config.data.cache),
        "checkpoint.parameters_from": absolute(config.checkpoint.parameters_from),
    }
    return {key: x for key, x in paths.items() if x}


def _require_same_experiment(row: _Row) -> None:
    """Keeps a trial with other settings from passing for a row of the table."""
    stored = load_config(row.folder)
    before, now = (dotted(config) | _absolute_paths(config) for config in (stored, row.config))
    # The data may have moved, and a resume compares its checksum.
    free = (*_MAY_CHANGE, "run.folder", *["data.source"] * bool(preflight.lacking_source(stored)))
    if changed := {key: x for key, x in before.items() if x != now[key] and not key.startswith(free)}:
        raise ValueError(
            f"{row.folder} holds a run with other settings: {as_flags(changed)}. Repeat the command that started it, "
            "name another --out, or remove that folder."
        )


def _queued_jobs() -> dict[str, str]:
    """Returns the number and state of this user's jobs, by their names."""
    # A user's default filters could hide a job.
    variables = {key: x for key, x in os.environ.items() if not key.startswith("SQUEUE_")}
    command = ["squeue", "--me", "--all", "--noheader", "--format=%j|job %i is %T (%r)"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    if done.returncode:
        raise ValueError(f"squeue failed, so it is unknown which rows are queued: {done.stderr.strip()}")
    lines = (line.rpartition("|") for line in done.stdout.lower().splitlines())
    return {
        name: state.removesuffix(" (none)").replace("(partitiontimelimit)", _TOO_LONG)
        for name, _, state in lines
    }


def _nodes(row: _Row, options: list[str]) -> str:
    """Returns the option of sbatch for a row's nodes. Raises ValueError if the user's options give it other tasks."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("-N", "--nodes")
    parser.add_argument("-n", "--ntasks")
    parser.add_argument("--ntasks-per-node", type=int, default=1)
    given, devices = parser.parse_known_args(options)[0], row.config.mesh.devices
    nodes = -(-devices // given.ntasks_per_node)
    for name, needed in (("nodes", nodes), ("ntasks", devices)):
        if getattr(given, name) not in (None, str(needed)):
            raise ValueError(
                f"--slurm has --{name} {getattr(given, name)}, but {row.folder.name} needs {needed} for its {devices} "
                f"GPUs. Leave --{name} out."
            )
    return f"--nodes={nodes}"


def _resources(row: _Row, options: list[str]) -> list[str]:
    """Returns the options of sbatch for a row's nodes. The user's own come after them, and so override them."""
    nodes = _nodes(row, options)
    if not shutil.which("scontrol"):
        return [nodes]
    site = subprocess.run(["scontrol", "show", "config"], capture_output=True, text=True).stdout
    # Where Slurm manages no GPUs, it refuses the batch script's request for one.
    return [nodes, *["--gpus-per-node=0"] * bool(re.search(r"GresTypes\s*=\s*\(null\)", site))]


def _submit(row: _Row, options: argparse.Namespace) -> tuple[bool, str]:
    """Submits a row. Returns whether Slurm took it, and a line for the user."""
    script = "llama500m" if _TABLES[options.config] is _SCAPE else "gasloc551m"
    variables = {"CODE": str(_SCRIPTS.parent), "CONFIG": options.config, "OUT": str(row.logs)}
    python = os.environ.get("PYTHON") or sys.executable
    variables["PYTHON"] = os.path.abspath(python) if os.sep in python else python
    if row.config.mesh.platform != "auto":  # a requeued job drops its flags
        variables["PLATFORM"] = row.config.mesh.platform
    row.logs.mkdir(parents=True, exist_ok=True)
    given = shlex.split(options.slurm)
    command = [
        "sbatch", *_resources(row, given), *given, "--parsable", "--export=ALL",
        f"--job-name={row.job_name}", f"--chdir={row.logs}", str(_SCRIPTS / "slurm" / f"{script}.sbatch"),
        *["--resume", str(row.folder)] * row.has_begun, *row.flags,
    ]  # fmt: skip
    done = subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        print(done.stdout, end="", flush=True)  # where some sites give their reasons
        return False, "FAILED in sbatch, whose message is above"
    # Some sites print a banner before the number.
    return True, "submitted as job " + done.stdout.strip().rpartition("\n")[2]


def _train(row: _Row, options: argparse.Namespace) -> tuple[bool, str]:
    """Trains a row in a process of its own. Returns whether it finished, and a line for the user."""
    start = ["--resume", str(row.folder)] if row.has_begun else ["--config", options.config]
    print(f"\nTraining {row.folder.name}", flush=True)
    command, received = [sys.executable, str(_SCRIPTS / "pretrain.py"), *start, *row.flags], []
    with subprocess.Popen(command) as process:

        def stop(number: int, _: object) -> None:
            received.append(number)
            if number != signal.SIGINT:  # the terminal sends Ctrl-C to the trainer too
                process.send_signal(number)

        # The trainer needs time for its checkpoint, which a KeyboardInterrupt here would not wait for.
        handlers = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM)}
    for number, handler in handlers.items():
        signal.signal(number, handler)
    if received:
        print("Stopped. Repeat the command to continue.")
        raise SystemExit(128 + received[0])
    return _result(row) or (False, f"FAILED with exit code {process.returncode}")


def _result(row: _Row) -> tuple[bool, str] | None:
    """Returns whether a finished row succeeded and a line for the user, or None if it is unfinished."""
    if not (row.has_begun and (summary := read_run(row.folder).summary)):
        return None
    is_finite = math.isfinite(loss := summary["validation_loss"])
    return is_finite, f"{'finished' if is_finite else 'FAILED'} with a validation loss of {loss:.4f}"


def _advance(row: _Row, options: argparse.Namespace, queued: dict[str, str]) -> tuple[bool, str]:
    """Starts a row if it needs that. Returns whether all is well with it, and a line for the user."""
    if row.job_name in queued:
        return _TOO_LONG not in queued[row.job_name], queued[row.job_name]
    if result := _result(row):
        return result
    jobs = [int(path.name) for path in row.logs.glob("*") if path.name.isdecimal()]
    failure = f"job {max(jobs)} FAILED or was cancelled, see {row.logs / str(max(jobs))}" if jobs else ""
    if options.dry_run:
        return not failure, failure or ("unfinished" if row.has_begun else "not started")
    is_well, line = (_train if options.slurm is None else _submit)(row, options)
    return is_well, line + f"; before that, {failure}" * bool(failure)


def _main(arguments: list[str] | None = None) -> int:
    try:
        options, given = _parse(arguments)
        has_slurm = shutil.which("sbatch") and shutil.which("squeue")
        if options.slurm is not None and not has_slurm:
            raise ValueError(
                "--slurm needs sbatch and squeue. Use a login node, or leave it out to train here."
            )
        rows = _make_rows(options, given)
        for row in rows:
            _nodes(row, shlex.split(options.slurm or ""))
        # The queue is read before the results, so that a job that ends in between is not submitted again.
        uses_slurm = options.slurm is not None or any(row.logs.is_dir() for row in rows)
        queued = _queued_jobs() if has_slurm and uses_slurm else {}
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    needed = sum(_disk_space.run_bytes(row.config) for row in rows if not row.has_begun)
    if needed:
        print(
            f"The checkpoints of the rows that have not begun take up to {amount(needed)} in {options.out}."
        )
    if warning := _disk_space.space_warning(needed, options.out):
        print(f"WARNING: {warning}")
    states = {}
    for row in rows:
        try:
            states[row.folder.name] = _advance(row, options, queued)
        except (ValueError, OSError) as error:
            states[row.folder.name] = False, f"FAILED: {error}"
    for name, (_, line) in states.items():
        print(f"{name:{max(map(len, states))}}  {line}")
    print(f"To see the table: {here('scape-gasloc compare')} {quote_path(options.out)}/*")
    return 0 if all(is_well for is_well, _ in states.values()) else 1


if __name__ == "__main__":
    sys.exit(_main())
