"""Predicts the time and the memory of a run, and describes the run that reaches its loss soonest.

    scape-gasloc plan --config llama1b --workers 16 --hosts first:12345 second:12345 --device h100 --bandwidth 1gbit
    scape-gasloc plan --config llama1p8b --workers 64 --nodes 16 --bandwidth 400gbit
    scape-gasloc plan --config llama1p8b --workers 64 --bandwidth 25gbit --tokens-per-sec 9000 --optimizer.density 0.01
    scape-gasloc plan --config finetune --checkpoint.parameters_from HuggingFaceTB/SmolLM2-360M --device rtx4090
    scape-gasloc plan --config llama500m --workers 64 --bandwidth 100gbit --latency 5us --curve --out runs/plan

It takes the --config, --config-file, --resume and settings of scape-gasloc train, and plans the run that train makes of them
on GPUs. No weights are fetched or allocated: bytes come from formulas, and times from a simulation. The speed of a worker is
measured (--tokens-per-sec, --step-secs) or estimated from a data sheet. Exchanges inside a node are not counted. A GB is
10^9 bytes, and most cards have up to 7 percent more.

Exit codes: 0 done; 2 wrong settings; 130 after Ctrl-C.
"""

import contextlib
import dataclasses
import io
import json
import math
import pathlib
import shlex
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence

import tyro
from rich import box
from rich.console import Console
from rich.table import Table

from _scape_common.mesh.shared_mesh import largest_divisor
from pallas_kernels import MIN_CAPABILITY, MOSAIC_CAPABILITY
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc._broken_pipe import exit_if_closed
from scape_gasloc._shell_commands import here
from scape_gasloc._terminal import console_on
from scape_gasloc.commands import _finetuning, pretrain
from scape_gasloc.commands._cli import print_anywhere, program, with_paths
from scape_gasloc.commands._flag_values import respell_values
from scape_gasloc.commands._plan_advice import describe_advice
from scape_gasloc.commands._plan_candidates import Search
from scape_gasloc.commands._plan_memory import Changes, advice
from scape_gasloc.commands._supervised import read_addresses
from scape_gasloc.config import _resolver
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.config._unmatched_patterns import unmatched_word_warnings
from scape_gasloc.config.presets import PRESETS
from scape_gasloc.launch import parse_bandwidth
from scape_gasloc.launch._bandwidth import parse_latency
from scape_gasloc.models._presets import of_size
from scape_gasloc.report.progress import amount, quantity
from scape_gasloc.simulate import Network, compare
from scape_gasloc.simulate import _plan as planning
from scape_gasloc.simulate import _report as report
from scape_gasloc.simulate._time_to_loss import Candidate, basis_of_steps, fastest
from scape_gasloc.simulate.compiled_memory import compiled_memory
from scape_gasloc.swarm.advice import swarm_advice
from scape_gasloc.train._gpu_memory import share_variable, usable_bytes
from scape_gasloc.train._hardware import DEVICES, UTILISATION, Device, device_of
from scape_gasloc.train._memory import estimate_memory


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Describes the workers, links and devices of the planned run."""

    workers: int | None = None
    """Number of workers, usually one per GPU: --mesh.data, or in rounds --mesh.worker. By default as configured."""
    nodes: int | None = None
    """Number of machines over which the workers are spread. By default each worker has its own, and its own link."""
    hosts: tuple[str, ...] = ()
    """HOST:PORT of each machine, in place of --nodes. The advised command then survives the loss of a machine."""
    bandwidth: str | None = None
    """Bandwidth of each node's link, such as 100mbit or 400gbit."""
    latency: str = "5us"
    """Latency of a message, such as 5us or 20ms."""
    tokens_per_sec: float | None = None
    """Measured speed of one worker alone, including the optimizer."""
    step_secs: float | None = None
    """Measured time of one worker alone for its shard of the global batch, including the optimizer."""
    device: str = "gh200"
    """The GPU, by name (h100), memory (12gb) or both (a100-80gb). Without a name, an rtx4090's speed is assumed."""
    utilisation: float = UTILISATION
    """Assumed share of the device's peak performance."""
    densities: tuple[float, ...] = (0.1, 0.01)
    """Densities of SCAPE to compare."""
    local_steps: int | None = None
    """Steps of a round of DiLoCo and GASLoC. By default the advice tries several."""
    compile: bool = False
    """Also show the memory that XLA plans for H100s. Compiling takes a minute, and needs no GPU."""
    curve: bool = False
    """Also predict the scaling over 4 to 1024 workers, as scaling.md, scaling.json and scaling.png."""
    curve_workers: tuple[int, ...] = (4, 8, 16, 32, 64, 128, 256, 512, 1024)
    """Numbers of workers for --curve."""
    measured: pathlib.Path | None = None
    """Instead of planning, compare predictions with the measurements in this comm.json of scripts/bench/comm.py."""
    out: pathlib.Path = pathlib.Path("runs/plan")
    """Folder for the files of --curve."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Prints the plan; returns the exit code."""
    print_anywhere()
    arguments = sys.argv[1:] if arguments is None else list(arguments)
    console = console_on(highlight=False)
    try:
        options, config, added = _parse(arguments, explains=True)
        if options.measured is not None:
            rows = measured_rows(options.measured)
            show("predicted beside measured", report.MEASURED_COLUMNS, rows, console)
        else:
            _show_plan(arguments, options, config, added, console)
    except (ValueError, OSError, ModuleNotFoundError) as error:
        exit_if_closed(error)
        print(f"error: {error}", file=sys.stderr)
        return 2
    return 0


def _show_plan(
    arguments: list[str], options: Settings, config: settings.Config, added: Changes, console: Console
) -> None:
    """Prints the advice, each candidate's time to the loss, the memory, and each method's step time.

    `added` has the settings that the plan's options imply, and that `train` would need as further flags.
    """
    plan, assumed = make_plan(config, options)
    if options.curve:
        check_folder(options.out)
    search = _make_search(arguments, plan, added)
    candidates = search.candidates()
    # If the advised run needs recomputation, the table of all methods assumes it too, so that the times are comparable.
    if candidates and fastest(candidates).config.model.remat and not config.model.build().remat:
        recomputed = plan.for_config(settings.update(config, {"model.remat": True}))
        plan = dataclasses.replace(recomputed, local_steps=plan.local_steps)
        assumed += (
            "; a third more compute with --model.remat True, which the advice needs and the last table has"
        )
    methods = planning.alternatives(options.densities, config.model.build().n_layers)
    predictions = [plan.predict_configured(), *map(plan.by_node().predict, methods)]
    name = config.checkpoint.parameters_from or config.model.preset
    assumed = f"Assumed: {assumed}."
    title = _describe_run(name, config, plan)
    advised = describe_advice(search, candidates, options.device, options.hosts)
    for line in advised:
        console.print(line, soft_wrap=True, markup=False)
    _show_candidates(config, candidates, search.left_out, console)
    memory = _memory_text(arguments, options, config, added)
    for line in (assumed, *swarm_advice(plan, predictions[0]), *memory, ""):
        console.print(line, soft_wrap=True, markup=False)
    show(title, report.COLUMNS, report.plan_rows(predictions), console)
    if options.curve:
        report.write_scaling(
            options.out, plan.by_node(), predictions, (title, assumed, *advised), workers=sorted(options.curve_workers),
            title=f"{name}, {options.bandwidth} links (predicted)",
            command=here(f"scape-gasloc plan {shlex.join(arguments)}"),
        )  # fmt: skip
        console.print(f"scaling.md, scaling.json, scaling.png: {options.out}", soft_wrap=True)


def _describe_run(name: str, config: settings.Config, plan: planning.Plan) -> str:
    devices = f" on {config.mesh.devices} devices" if config.mesh.devices != plan.workers else ""
    if plan.num_links < plan.workers:
        devices += f" in {plan.nodes} nodes, which the other methods take as workers"
    return (
        f"{name}, {models.num_params(config.model.build()) / 1e6:,.1f} M parameters, {plan.workers} workers{devices}, "
        f"{config.tokens_per_step:,} tokens a step of all workers. For a method in rounds, the mean step in a round of "
        f"{plan.local_steps} steps."
    )


def _show_candidates(
    config: settings.Config, candidates: Sequence[Candidate], left_out: dict[str, str], console: Console
) -> None:
    """Prints warnings on the settings, the table of candidates, and why methods were left out of it."""
    for warning in unmatched_word_warnings(config):
        console.print(f"WARNING: {warning}", soft_wrap=True)
    if candidates:
        title = f"Time to the loss of {config.run.steps:,} dense steps"
        show(title, report.CANDIDATE_COLUMNS, report.candidate_rows(candidates), console)
        console.print(basis_of_steps(candidates), soft_wrap=True)
    if left_out:
        reasons = ", ".join(f"{method} ({why})" for method, why in left_out.items())
        console.print(f"Left out: {reasons}.", soft_wrap=True, markup=False)


def _make_search(arguments: Sequence[str], plan: planning.Plan, added: Changes) -> Search:
    options, rest = _split_arguments(arguments)
    flags = [*rest, *as_flags(added).split()]
    return Search(plan, flags, _gpu_spec(options), options.local_steps, len(options.hosts))


def _memory_text(
    flags: list[str], options: Settings, config: settings.Config, added: Changes
) -> Iterator[str]:
    """Yields lines that give the memory per device, whether the run fits, and what to change if not."""

    def run_with(changes: Changes) -> tuple[settings.Config, Changes]:
        with contextlib.redirect_stdout(io.StringIO()):
            _, run, more = _parse([*flags, *as_flags(changes).split()])
        return run, more | changes

    gpu, estimate = _gpu_spec(options), estimate_memory(config, on_gpu=True)
    flags_for_train = f" For this run, also give train {as_flags(added)}." if added else ""
    yield f"Memory as configured: {estimate}.{flags_for_train}"
    if gpu is None:
        yield f"To see whether it fits, give the memory of {options.device}, as in --device 80gb."
        return
    room = usable_bytes(gpu.memory_bytes)
    where = f"on {options.device}, where JAX takes {amount(room)} of {amount(gpu.memory_bytes)}"
    if options.compile:
        compiled = compiled_memory(config)
        room -= max(0, compiled.total_bytes - estimate.total_bytes)  # so the larger figure decides
        yield f"Compiled: {amount(compiled.total_bytes)}, of which {amount(compiled.kept_bytes)} stay between steps."
    if estimate.total_bytes <= room:
        yield f"It fits {where}."
    else:
        yield f"It does not fit {where} ({share_variable()}). {advice(config, gpu, room, run_with)}"


def _gpu_spec(options: Settings) -> Device | None:
    """Looks up the GPU named by --device. An unknown one gives None if its speed was measured."""
    try:
        return device_of(options.device)
    except ValueError:
        if options.tokens_per_sec is None and options.step_secs is None:
            raise
        return None


def parse(arguments: Sequence[str]) -> tuple[Settings, settings.Config]:
    """Returns workers and links, and the settings of the run."""
    return _parse(arguments)[:2]


def _split_arguments(arguments: Sequence[str]) -> tuple[Settings, list[str]]:
    """Separates the plan's options from the arguments of `train`."""
    options, rest = tyro.cli(
        Settings, args=respell_values(Settings, arguments), prog=program(), return_unknown_args=True,
        description=f"{here(__doc__)}\nConfigurations (--config): {', '.join(PRESETS)}. Devices: {', '.join(DEVICES)}.",
    )  # fmt: skip
    if options.hosts:
        options = dataclasses.replace(options, hosts=tuple(read_addresses(options.hosts)))
        if options.nodes not in (None, len(options.hosts)):
            raise ValueError(
                f"--nodes is {options.nodes}, but there are {len(options.hosts)} --hosts. Leave out --nodes."
            )
        options = dataclasses.replace(options, nodes=len(options.hosts))
    if options.workers is not None and options.workers < 1:
        raise ValueError(f"--workers must be at least 1, got {options.workers}. One worker sends nothing.")
    if not any(word.startswith(("--config", "--resume")) for word in rest):
        rest = ["--config", "llama1p8b", *rest]
    return options, rest


def _worker_flags(options: Settings, request: _resolver.Request) -> tuple[Changes, Changes]:
    """Translates --workers and --nodes into settings of `train`.

    Returns the one setting that holds the number of workers, and all settings that differ from the request as
    a result. For example, --workers 48 gives mesh.data = 48, and rounds a batch of 1,024 rows up to 1,056.
    """
    asked, typed = _resolver.apply_remedies(_resolver.stack_layers(request)), request.flags
    config, before = asked.unchecked, settings.dotted(asked.unchecked)
    if not (config.mesh.well_typed and config.data.well_typed):  # the resolver says what is wrong
        return {}, {}
    without_flags = _resolver.stack_layers(request._replace(flags={})).unchecked
    in_rounds = config.outer.name != "none"
    axis, other_axis = ("mesh.worker", "mesh.data") if in_rounds else ("mesh.data", "mesh.worker")
    workers = options.workers or max(before[axis], options.nodes or 1)
    # A plan is for GPUs, also if the preset is for CPUs.
    wanted: Changes = {axis: workers, "mesh.platform": config.mesh.platform.replace("cpu", "auto")}
    # If the flags add rounds to a data-parallel configuration, its mesh.data would become each island's size. Use 1 instead.
    adds_rounds = in_rounds and without_flags.outer.name == "none"
    resets_other_axis = options.workers and adds_rounds and other_axis not in typed
    wanted[other_axis] = 1 if resets_other_axis else before[other_axis]
    # The batch is rounded up to equal shards. The settings are not checked yet, so `max` guards against a 0.
    shards = max(1, workers * wanted[other_axis] * config.mesh.replicas * config.mesh.fsdp)
    if "data.accumulate" in typed:
        shards *= max(1, config.data.accumulate)
    rows_per_shard = math.ceil(config.data.global_batch / shards)
    if rows_per_shard > 0 and not asked.picks_batch:  # `finetune` picks its batch later
        wanted["data.global_batch"] = rows_per_shard * shards
        if "data.accumulate" not in typed:
            wanted["data.accumulate"] = largest_divisor(rows_per_shard, without_flags.data.accumulate)
    return {axis: workers}, {name: value for name, value in wanted.items() if value != before[name]}


def _parse(arguments: Sequence[str], explains: bool = False) -> tuple[Settings, settings.Config, Changes]:
    """Returns the plan's options, the run's config on the planned GPU, and the further flags that `train` needs for it.

    With `explains`, it prints which settings were derived, and why.
    """
    options, rest = _split_arguments(arguments)
    request, resumed = pretrain._request(pretrain._read_arguments(rest))
    gpu = _gpu_spec(options) or DEVICES["gh200"]  # The default stands in for an unknown card.
    workers, added = _worker_flags(options, request)
    # Without the workers, `finetune` would count the GPUs of this machine.
    request = request._replace(flags={**request.flags, **workers, **added})
    resolution = _resolver.resolve(request)
    # Kernels that the card cannot run are replaced. `train` needs a flag for that only if the user has named one.
    is_old_gpu, implementation = gpu.capability < MIN_CAPABILITY, resolution.config.optimizer.implementation
    if is_old_gpu and implementation != "xla":
        if implementation != "auto":
            added["optimizer.implementation"] = "xla"
        reason = "a card on which no kernel runs"
        resolution = resolution.set({"optimizer.implementation": "xla"}, "derived", reason)
    elif implementation == "pallas" and gpu.capability != MOSAIC_CAPABILITY:
        added["optimizer.implementation"] = "auto"
    if not resumed:
        resolution = _finetuning.fit_to_devices(_finetuning.set_up_data(resolution, 1, gpu), gpu)
    if explains:
        pretrain._explain(request, resolution)
    config = resolution.config
    if is_old_gpu and config.model.build().dtype != "float32":  # It has no units for bfloat16.
        added["model.dtype"] = "float32"
    return with_paths(options), settings.update(config, added), added


def make_plan(config: settings.Config, options: Settings) -> tuple[planning.Plan, str]:
    """Returns the plan, and a description of what it assumes about compute and links."""
    # A run without rounds is compared with the 30 local steps of GASLoC's paper.
    default_steps = 30 if config.outer.name == "none" else config.outer.steps_per_round
    local_steps = default_steps if options.local_steps is None else options.local_steps
    workers = options.workers or config.linked_workers
    device = None  # stays so if the speed was measured
    _validate_options(options, workers, local_steps, config.outer.delay)
    if options.tokens_per_sec is not None:
        token_secs = 1 / options.tokens_per_sec
        speed = f"{quantity(options.tokens_per_sec)} tokens/s of one worker"
    elif options.step_secs is not None:
        token_secs = options.step_secs / (config.tokens_per_step / workers)
        speed = f"{options.step_secs:g} s for a step of one worker"
    else:
        device = device_of(options.device)
        token_secs = planning.secs_per_token(config, device, options.utilisation)
        speed = (
            f"{options.device} at {options.utilisation:.0%} of {device.flops / 1e12:.0f} TFLOP/s (assumed, not measured), "
            f"{quantity(1 / token_secs)} tokens/s of one worker; updates at 80 % of its memory bandwidth"
        )
    # The bandwidth is optional only for a single worker, which sends nothing, so any value will do.
    bits = parse_bandwidth(options.bandwidth or "1gbit")
    network = Network(upload_bits=bits, upload_latency_secs=parse_latency(options.latency))
    plan = planning.Plan(config=config, workers=workers, network=network, token_secs=token_secs,
                         device=device, local_steps=local_steps, nodes=options.nodes, card=_gpu_spec(options))  # fmt: skip
    links = (
        f"links of {options.bandwidth} of payload both ways, {options.latency} a message, rings; the all-reduce starts "
        "after the backward pass, masks are gathered beside it, and exchanges inside a node take no time"
    )
    return plan, f"{speed}; {links}" if options.bandwidth else speed


def _validate_options(options: Settings, workers: int, local_steps: int, delay: int) -> None:
    """Raises ValueError for the first of the plan's own options that is missing or out of range."""
    if options.bandwidth is None and (workers > 1 or options.curve):
        raise ValueError("--bandwidth must be given for several workers, for example --bandwidth 400gbit.")
    if options.nodes is not None and (options.nodes < 2 or workers % options.nodes):
        what = "the number of --hosts" if options.hosts else "--nodes"
        raise ValueError(
            f"{what} must be at least 2 and divide the {workers} --workers, got {options.nodes}. For one machine leave it "
            "out, and give the --bandwidth between its devices."
        )
    if options.curve and (not options.curve_workers or min(options.curve_workers) < 1):
        raise ValueError(
            f"--curve-workers must be numbers >= 1, got {options.curve_workers}. Typical: 4 64 1024."
        )
    largest = max(workers, *(options.curve_workers if options.curve else ()), 1)
    if largest > planning.MAX_WORKERS:
        raise ValueError(
            f"--workers and --curve-workers must be at most {planning.MAX_WORKERS}, got {largest}. More would take minutes."
        )
    measured = [name for name in ("tokens_per_sec", "step_secs") if getattr(options, name) is not None]
    if len(measured) > 1:
        raise ValueError("--tokens-per-sec and --step-secs both set a worker's speed. Give only one.")
    for name in measured:
        if not 0 < getattr(options, name) < math.inf:
            raise ValueError(f"--{name.replace('_', '-')} must be above 0, got {getattr(options, name)}.")
    if not 0 < options.utilisation <= 1:
        raise ValueError(f"--utilisation must be above 0 and at most 1, got {options.utilisation}.")
    if local_steps <= delay:
        raise ValueError(f"--local-steps must be at least {delay + 1}, got {local_steps}. 4 to 30 are usual.")


def check_folder(path: pathlib.Path) -> None:
    """Makes the folder before anything is computed for it, or raises ValueError."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise ValueError(
            f"the --out folder {path} cannot be created or written: {error.strerror}. Use another."
        ) from error


def measured_rows(path: pathlib.Path) -> list[tuple[str, ...]]:
    """Returns table rows that compare the measurements in a comm.json with their predictions."""
    requirement = f"--measured must be a comm.json of scripts/bench/comm.py, got {path}"
    if not path.is_file():
        raise ValueError(f"{requirement}, which is not there.")
    try:
        content = json.loads(path.read_text())
    except (OSError, ValueError, RecursionError) as error:  # ValueError includes bytes that are no text
        raise ValueError(f"{requirement}, which is no JSON: {error}. Run that benchmark again.") from error
    try:
        cells, task = content["cells"], content["settings"]
        million, workers = task["million"], task["workers"]
        has_cells = bool(cells) and all(isinstance(cell, dict) for cell in cells)
        is_valid = 0 < million < 1e9 and workers > 1 and has_cells
    except KeyError, TypeError:
        is_valid = False
    if not is_valid:
        raise ValueError(
            f"{requirement}, which lacks settings with million > 0 and workers >= 2, or cells. Run it first."
        )
    try:
        return report.measured_rows(compare(cells, models.abstract_params(of_size(million)), workers))
    except ValueError as error:
        raise ValueError(f"{requirement}: {error}") from error


def show(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], console: Console) -> None:
    """Prints a table; all columns but the first are aligned to the right."""
    table = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
    table.padding = (0, 0, 0, 1)
    table.add_column(columns[0], justify="left")
    for name in columns[1:]:
        table.add_column(name.replace(" ", "\n"), justify="right")
    for row in rows:
        table.add_row(*row)
    console.print(table)


def command() -> int:
    return main()
