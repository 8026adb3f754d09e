"""Predicts the step time and the memory of a run, with its own method and with others, and recommends one.

    scape-gasloc plan --config llama1p8b --workers 64 --bandwidth 400gbit
    scape-gasloc plan --config llama1p8b --workers 64 --bandwidth 25gbit --tokens-per-sec 9000 --optimizer.density 0.01
    scape-gasloc plan --config llama500m --workers 64 --bandwidth 100gbit --latency 5us --curve --out runs/plan

Nothing is trained and no parameter allocated: bytes come from formulas, and times from a simulation. The speed of a
worker is measured (--tokens-per-sec, --step-secs) or estimated from a device's data sheet. Settings of a run may follow,
such as --data.global_batch 512. --curve writes scaling.md, scaling.json and scaling.png. --paper adds the published step
times of SCAPE, with predictions made from the dense ones. --measured comm.json compares predictions with the cells that
scripts/bench/comm.py measured.

Exit codes: 0 done; 2 wrong settings; 130 after Ctrl-C.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import pathlib
import shlex
import sys
import tempfile
from collections.abc import Iterable, Sequence

import tyro
from rich import box
from rich.console import Console
from rich.table import Table

from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc._here import here
from scape_gasloc.commands import _plan_memory, _settings
from scape_gasloc.commands._command import print_anywhere, program, with_paths
from scape_gasloc.commands._spelling import respelled
from scape_gasloc.config._words import idle_words
from scape_gasloc.config.presets import PRESETS
from scape_gasloc.launch import parse_bandwidth
from scape_gasloc.launch._bandwidth import parse_latency
from scape_gasloc.models._presets import of_size
from scape_gasloc.report._terminal import console_on
from scape_gasloc.report.progress import quantity
from scape_gasloc.simulate import Network, compare
from scape_gasloc.simulate import _paper as paper
from scape_gasloc.simulate import _plan as planning
from scape_gasloc.simulate import _report as report
from scape_gasloc.train._hardware import UTILISATION, device_of


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Workers, links and devices of the run."""

    workers: int | None = None
    """Number of workers, each with one device; for the memory, --mesh.workers_per_device lets them share."""
    bandwidth: str | None = None
    """Bandwidth of each worker's link, such as 100mbit or 400gbit."""
    latency: str = "5us"
    """Latency of a message, such as 5us or 20ms."""
    tokens_per_sec: float | None = None
    """Measured speed of one worker alone, including the optimizer."""
    step_secs: float | None = None
    """Measured time of one worker alone for its part of the global batch, including the optimizer."""
    device: str = "gh200"
    """Without measurements, estimate the speed from this device's data sheet."""
    utilisation: float = UTILISATION
    """Assumed share of the device's peak performance."""
    densities: tuple[float, ...] = (0.1, 0.01)
    """Densities of SCAPE to compare."""
    local_steps: int | None = None
    """Steps of a round of DiLoCo and GASLoC. The default is that of the configuration, or 30."""
    compile: bool = False
    """Also show the memory that XLA plans for H100s. Compiling takes a minute for each column, and needs no GPU."""
    curve: bool = False
    """Also predict the scaling over 4 to 1024 workers, as table, JSON and picture."""
    paper: bool = False
    """Also show the step times of SCAPE's paper, with predictions."""
    curve_workers: tuple[int, ...] = (4, 8, 16, 32, 64, 128, 256, 512, 1024)
    """Numbers of workers for --curve."""
    measured: pathlib.Path | None = None
    """Instead of planning, compare predictions with the measurements in this comm.json of scripts/bench/comm.py."""
    out: pathlib.Path = pathlib.Path("runs/plan")
    """Folder for the files of --curve."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Prints the plan; returns the exit code."""
    print_anywhere()
    arguments, console = sys.argv[1:] if arguments is None else list(arguments), console_on()
    try:
        options, config = parse(arguments)
        if options.measured is not None:
            rows = measured_rows(options.measured)
            show("predicted beside measured", report.MEASURED_COLUMNS, rows, console)
            return 0
        plan, assumed = make_plan(config, options)
        if options.curve:
            check_folder(options.out)
        methods = planning.alternatives(options.densities, config.model.build().n_layers)
        own, alternatives = plan.predict_own(), [plan.predict(method) for method in methods]
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    for warning in idle_words(config):
        console.print(f"WARNING: {warning}", highlight=False, soft_wrap=True)
    chosen, reason = planning.advice(alternatives)
    parameters = models.num_params(config.model.build())
    text = (
        f"{config.model.preset}, {parameters / 1e6:,.1f} M parameters, {options.workers} workers, "
        f"{config.tokens_per_step:,} tokens a step of all workers. For a method in rounds, the mean step in a round of "
        f"{plan.local_steps} steps.",
        f"Assumed: {assumed}.",
        f"Take {chosen.method}: {reason}. Times do not show the loss: with fewer entries or exchanges, more steps are "
        "needed.",
    )
    show(text[0], report.COLUMNS, report.plan_rows([own, *alternatives]), console)
    for line in (*text[1:], *planning.swarm_advice(plan, own)):
        console.print(line, highlight=False)
    device = None if plan.device is None else options.device
    note = console.print if options.compile else None
    try:
        columns, memory, verdict = _plan_memory.table(config, plan.workers, device, note)
    except ModuleNotFoundError as error:
        print(f"error: --compile: {error}", file=sys.stderr)
        return 2
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    if memory:
        show("", columns, memory, console)
    console.print(verdict, highlight=False)
    if options.paper:
        show(report.PAPER, report.PAPER_COLUMNS, report.paper_rows(), console)
        console.print(paper.explanation(), highlight=False)
    if options.curve:
        report.write_scaling(
            options.out, plan, [own, *alternatives], text, workers=sorted(options.curve_workers),
            links=str(options.bandwidth), command=here(f"scape-gasloc plan {shlex.join(arguments)}"),
            with_paper=options.paper,
        )  # fmt: skip
        console.print(
            f"scaling.md, scaling.json, scaling.png: {options.out}",
            highlight=False,
            soft_wrap=True,
        )
    return 0


def parse(arguments: Sequence[str]) -> tuple[Settings, settings.Config]:
    """Returns workers and links, and the settings of the run."""
    first = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    first.add_argument("--config", default="llama1p8b")
    named, rest = first.parse_known_args(arguments)
    base = _settings.base_of(named.config, rest, {})
    options, rest = tyro.cli(
        Settings, args=respelled(Settings, rest), prog=program(), return_unknown_args=True,
        description=f"{here(__doc__)}\nConfigurations (--config): {', '.join(PRESETS)}.",
    )  # fmt: skip
    config = _settings.finished(named.config, _settings.with_flags(base, rest, prog=program()), rest, {})
    return with_paths(options), config


def make_plan(config: settings.Config, options: Settings) -> tuple[planning.Plan, str]:
    """Returns the plan, and a description of what it assumes about compute and links."""
    local_steps = options.local_steps
    if local_steps is None:
        local_steps = 30 if config.outer.name == "none" else config.outer.steps_per_round
    _check(options, local_steps, config.outer.delay)
    assert options.workers is not None and options.bandwidth is not None
    device = None
    if options.tokens_per_sec is not None:
        token_secs = 1 / options.tokens_per_sec
        speed = f"{quantity(options.tokens_per_sec)} tokens/s of one worker"
    elif options.step_secs is not None:
        token_secs = options.step_secs / (config.tokens_per_step / options.workers)
        speed = f"{options.step_secs:g} s for a step of one worker"
    else:
        device = device_of(options.device)
        token_secs = planning.secs_per_token(config, device, options.utilisation)
        speed = (
            f"{options.device} at {options.utilisation:.0%} of {device.flops / 1e12:.0f} TFLOP/s (assumed, not measured), "
            f"{quantity(1 / token_secs)} tokens/s of one worker; updates at 80 % of its memory bandwidth"
        )
    network = Network(
        upload_bits=parse_bandwidth(options.bandwidth), upload_latency_secs=parse_latency(options.latency)
    )
    plan = planning.Plan(config=config, workers=options.workers, network=network, token_secs=token_secs,
                         device=device, local_steps=local_steps)  # fmt: skip
    links = (
        f"links of {options.bandwidth} of payload both ways, {options.latency} a message, rings; the all-reduce starts "
        "after the backward pass, masks are gathered beside it"
    )
    return plan, f"{speed}; {links}"


def _check(options: Settings, local_steps: int, delay: int) -> None:
    if options.workers is None or options.bandwidth is None:
        raise ValueError(
            "--workers and --bandwidth must be given, for example --workers 64 --bandwidth 400gbit."
        )
    if options.workers < 1:
        raise ValueError(f"--workers must be at least 1, got {options.workers}. One worker sends nothing.")
    if options.curve and (not options.curve_workers or min(options.curve_workers) < 1):
        raise ValueError(
            f"--curve-workers must be numbers >= 1, got {options.curve_workers}. Typical: 4 64 1024."
        )
    largest = max(options.workers, *(options.curve_workers if options.curve else ()), 1)
    if largest > planning.MAX_WORKERS:
        raise ValueError(
            f"--workers and --curve-workers must be at most {planning.MAX_WORKERS}, got {largest}. More would take minutes."
        )
    measured = [name for name in ("tokens_per_sec", "step_secs") if getattr(options, name) is not None]
    if len(measured) > 1:
        raise ValueError("--tokens-per-sec and --step-secs say the same, got both. Give one.")
    for name in (*measured, "utilisation"):
        value = getattr(options, name)
        if not 0 < value < (1.0000001 if name == "utilisation" else float("inf")):
            upper = " and at most 1" if name == "utilisation" else ""
            raise ValueError(f"--{name.replace('_', '-')} must be above 0{upper}, got {value}.")
    if local_steps <= delay:
        raise ValueError(
            f"--local-steps must be at least {delay + 1}, got {local_steps}. 10 to 30 are usual."
        )


def check_folder(path: pathlib.Path) -> None:
    """Makes the folder before anything is computed for it.

    Raises:
      ValueError: the folder cannot be made or written.
    """
    try:
        path.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise ValueError(
            f"--out must be a folder that can be made and written, got {path}: {error.strerror}. Use another."
        ) from error


def measured_rows(path: pathlib.Path) -> list[tuple[str, ...]]:
    """Table cells that compare each cell of bench_comm.py with its prediction."""
    wanted = f"--measured must be a comm.json of scripts/bench/comm.py, got {path}"
    if not path.is_file():
        raise ValueError(f"{wanted}, which is not there.")
    try:
        content = json.loads(path.read_text())
    except (OSError, ValueError, RecursionError) as error:  # ValueError includes bytes that are no text
        raise ValueError(f"{wanted}, which is no JSON: {error}.") from error
    try:
        cells, task = content["cells"], content["settings"]
        million, workers = task["million"], task["workers"]
        known = 0 < million < 1e9 and workers > 1 and cells and all(isinstance(cell, dict) for cell in cells)
    except (KeyError, TypeError):
        known = False
    if not known:
        raise ValueError(
            f"{wanted}, which lacks settings with million > 0 and workers >= 2, or cells. Run it first."
        )
    try:
        return report.measured_rows(compare(cells, models.abstract_params(of_size(million)), workers))
    except ValueError as error:
        raise ValueError(f"{wanted}: {error}") from error


def show(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], console: Console) -> None:
    """Prints a table; all columns but the first are aligned to the right."""
    table = Table(
        title=title,
        title_justify="left",
        box=box.SIMPLE_HEAD,
        show_edge=False,
        padding=(0, 1),
        pad_edge=False,
    )
    for number, name in enumerate(columns):
        table.add_column(name.replace(" ", "\n") if number else name, justify="right" if number else "left")
    for row in rows:
        table.add_row(*row)
    console.print(table)


def command() -> int:
    return main()
