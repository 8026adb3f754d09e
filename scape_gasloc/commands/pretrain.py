"""Trains a language model with little communication between its workers.

    scape-gasloc train --config demo
    scape-gasloc train --config scape-demo --optimizer.density 0.01 --mesh.data 4 --run.steps 100
    scape-gasloc train --config gasloc-demo --outer.local_steps 30
    scape-gasloc train --config finetune --checkpoint.parameters_from HuggingFaceTB/SmolLM2-135M --data.source notes
    scape-gasloc train --resume runs/demo-1

--config NAME chooses a set of defaults. --config-file FILE (JSON or YAML) changes some of them, and flags with dotted names,
listed below, override both. The results go to a new folder in runs/.

Ctrl-C or SIGTERM saves a checkpoint after the current step and ends the run; a second one ends it at once. --resume FOLDER
resumes a run from its newest checkpoint with its saved settings, and --resume alone resumes the newest run. --resume
FOLDER/checkpoints/STEP rewinds it to that step. With another --run.folder, it goes on there and FOLDER stays as it is.
A resume also looks for a relative --data.source in the folders above the run.
--run.folder, --resume and --data.source also take s3://BUCKET/NAME and gs://BUCKET/NAME.

To train on several machines, start the same command on each. They need not share a disk. Under srun and mpirun
the processes find each other. Otherwise add --coordinator HOST:PORT --processes N --process I, or set
JAX_COORDINATOR_ADDRESS, JAX_NUM_PROCESSES and JAX_PROCESS_ID. They wait for each other for --start-timeout SECS, 300 by
default. With --processes 1 each process trains on its own.

With --hosts HOST:PORT HOST:PORT ... in place of these flags, the run survives its hosts. A majority of them goes on, or half
with the first, and a host that repeats its command joins at the next checkpoint. It needs a --run.folder. SIGTERM then takes
only one host out of the run.

The exit code is 0 when the run is done, 1 if too many steps were skipped or the final loss is not finite, 2 for wrong
settings, missing memory or data, replicas that disagree or a folder in use, 74 if the run's folder cannot be written, 75 if
a process was lost or hung (resume the run), 130 after Ctrl-C, 141 if the output is a closed pipe and 143 after SIGTERM.
"""

import argparse
import contextlib
import dataclasses
import functools
import json
import os
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import tyro
from rich.console import Console
from rich.table import Table

from _scape_common.hosts.consistency import NO_SETTINGS, UnlikeDevices
from _scape_common.hosts.group import Flags, describe
from _scape_common.mesh.nodes import FLAT_MESH
from scape_gasloc import config as settings
from scape_gasloc._broken_pipe import exit_if_closed
from scape_gasloc._fields import gather_problems
from scape_gasloc._files import Place
from scape_gasloc._shell_commands import here
from scape_gasloc._signals import StopSignals
from scape_gasloc._terminal import console_on
from scape_gasloc.checkpoint import _branch, finished_steps, runs
from scape_gasloc.checkpoint._run_lock import AlreadyLocked
from scape_gasloc.checkpoint._writer import NotWritten
from scape_gasloc.commands import _consent, _exit_immediately, _finetuning, _new_host, _supervised
from scape_gasloc.commands._cli import print_anywhere, program
from scape_gasloc.commands._flag_values import flag_name, respell_values
from scape_gasloc.config import _resolver
from scape_gasloc.config._resolution import Resolution
from scape_gasloc.config._unused_settings import SET_BY_RESUME, harmless_settings, unused_settings
from scape_gasloc.config.presets import _PAPER_RECIPES, PRESETS
from scape_gasloc.distributed import join, peers, require_same_devices, take_flags
from scape_gasloc.distributed._host_collectives import from_first, is_first
from scape_gasloc.distributed._join import call_off
from scape_gasloc.distributed._peer_errors import Missing, lost_peer
from scape_gasloc.distributed._peers import EXIT_CODE, supervised_members
from scape_gasloc.distributed._watchdog import HangReporter, Watchdog
from scape_gasloc.distributed.programs import PROGRAMS, compile_once, keep_programs
from scape_gasloc.evaluate import trained
from scape_gasloc.migrations import StoredSettings
from scape_gasloc.report import REPORT_FILE, summary_rows
from scape_gasloc.supervise._survivors import for_members, require_survivable
from scape_gasloc.supervise._trainer import await_arguments
from scape_gasloc.swarm.advice import swarm_commands
from scape_gasloc.train import NOT_WRITTEN, Outcome, _suggestions, build, preflight, prepare_for, train
from scape_gasloc.train._gloo_warmup import connect
from scape_gasloc.train._nodes import node_rule
from scape_gasloc.train._out_of_memory import OutOfMemory, explain_out_of_memory
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._sharing import keep_heap_for, prepare_heap
from scape_gasloc.train.continuation import continuation, describe_rates
from scape_gasloc.train.summary import worse_warning
from scape_jax.methods import METHODS

_NEWEST = "newest"
_LOST_SECS = 5.0
_FIRST_EXCHANGE_SECS = 600.0


class _Arguments(NamedTuple):
    """Holds the values of --config and --resume, the settings in --config-file, and the dotted flags."""

    config: str | None
    resume: str | None
    file: StoredSettings
    flags: list[str]

    @property
    def checkpoint_step(self) -> int | None:
        """Returns the STEP of --resume FOLDER/checkpoints/STEP."""
        return trained._run_and_step(self.resume).step if self.resume else None


def main(arguments: list[str] | None = None) -> int:
    """Trains and prints a summary; returns the exit code."""
    print_anywhere()
    warnings.filterwarnings("ignore", FLAT_MESH)  # the run says the same with its own flags
    os.umask(os.umask(0) | 0o002)  # adds to the mask, so that the files of a run are not writable by everyone
    arguments = sys.argv[1:] if arguments is None else arguments
    try:
        if _supervised.is_asked_for(arguments):
            return _supervised.supervise(arguments, lambda words: parse(words)[0])
        cluster, start_secs, rest = take_flags(arguments)
        prepare_heap()
        try:
            parsed = _read_arguments(rest)
            request, resumed = _prepare_start(parsed, cluster)
        except (ValueError, OSError) as error:  # perhaps on this host alone, which lacks a file
            _report_error(error)
            call_off(cluster, str(error), start_secs)  # so that the other hosts do not wait for this one
            return 2
        request, processes = _join(request, resumed, parsed, cluster, start_secs)
        config, for_all_hosts = _start_devices(request, resumed, parsed.checkpoint_step, processes)
        with explain_out_of_memory(config):
            setup = _build_or_suggest(config, rest, may_suggest=not resumed and processes == 1)
            setup = dataclasses.replace(setup, for_all_hosts=for_all_hosts)
            outcome = _train_in_folder(setup, resumed, parsed.checkpoint_step)
    except (ValueError, OSError) as error:
        _report_error(error)
        # Hosts with unlike devices cannot share a mesh, but they can train as a swarm.
        if isinstance(error, UnlikeDevices) and request and not resumed:
            asked = _resolver.resolve(request)
            _print_error(swarm_commands(asked.config, rest, describe(os.environ, cluster), asked.picks_batch))
        return _exit_code(error)
    _report_outcome(outcome, config)
    return outcome.exit_code


def _exit_code(error: Exception) -> int:
    if isinstance(error, NotWritten):
        return NOT_WRITTEN
    is_locked_by_lost_host = isinstance(error, AlreadyLocked) and bool(supervised_members())  # which expires
    is_worth_retrying = isinstance(error, Missing) or is_locked_by_lost_host
    return EXIT_CODE if is_worth_retrying else 2


def _start_devices(
    request: _resolver.Request, resumed: Place | None, step: int | None, processes: int
) -> tuple[settings.Config, settings.Config]:
    """Starts JAX's devices, and completes the settings with what depends on the data, the devices or the checkpoint.

    `resumed` is the folder of the run to resume from checkpoint `step`, or None for a new run. Returns the settings to
    train with, and those to store. They differ only with --hosts, where the first are cut down to the hosts present.
    """
    members = supervised_members()
    resolution, lay_out_nodes = _resolver.resolve(request), None
    if resumed:
        config = _finetuning.configure_resume(resolution.config, resumed)
        if members:
            require_survivable(config, len(members))
        _prepare_devices(config, processes, cpu_devices=runs.cpu_devices(resumed) if processes == 1 else None)
        derived = from_first(lambda: json.dumps(_continue_from(resumed, step, config)))
        config = settings.update(config, json.loads(derived))
    else:
        resolution = _finetuning.set_up_data(resolution, processes)
        if resolution.preset not in _PAPER_RECIPES:  # These keep the mesh of their paper.
            lay_out_nodes = node_rule(resolution, processes)
            resolution = lay_out_nodes(resolution)
        _prepare_devices(resolution.config, processes, cpu_devices=None)
        resolution = _finetuning.fit_to_devices(resolution)
        config = resolution.config
        # A resume only warns of them, since a batch script may repeat the flags that an earlier release accepted.
        if unused := unused_settings(config, resolution.typed):
            raise ValueError("\n  ".join(["change these settings, or leave them out:", *unused]))
        if members:
            require_survivable(config, len(members))
    if is_first():
        _explain(request, resolution, lay_out_nodes)
    # Both turn on the compilation cache.
    if processes > 1:
        compile_once(PROGRAMS)
    else:
        keep_programs(PROGRAMS)
    return for_members(config, members), config


def _prepare_devices(config: settings.Config, processes: int, cpu_devices: int | None) -> None:
    """Starts the devices of the hosts that are present, and checks that all processes have the same kind."""
    prepare_for(for_members(config, supervised_members()), processes, cpu_devices)
    if processes > 1 and sys.stdout is not None and jax.default_backend() == "cpu":
        _silence_native_stdout()
    require_same_devices()


def _continue_from(run: Place, step: int | None, config: settings.Config) -> dict[str, Any]:
    """Returns the settings that let the learning rate go on smoothly from checkpoint `step`, by default the
    newest.

    If the schedule has changed, it prints how the rate goes on.
    """
    saved = runs.saved_config(run, step)
    if saved is None:
        return {}
    before, step = saved.config, saved.step
    derived = continuation(before, config, step)
    now = settings.update(config, derived)
    if (now.schedule, now.run.steps) != (before.schedule, before.run.steps):
        print(describe_rates(now, step), flush=True)
    return derived


def _build_or_suggest(config: settings.Config, arguments: list[str], may_suggest: bool) -> Setup:
    """Builds the run. If memory or data is lacking, the error may suggest other commands in place of `arguments`."""
    try:
        return build(config)
    except preflight.LacksMemoryOrData as error:
        if not may_suggest:
            raise
        raise ValueError(f"{error}\n{_suggestions.commands(config, arguments)}".rstrip()) from None


def _train_in_folder(setup: Setup, resumed: Place | None, step: int | None) -> Outcome:
    """Connects the processes, and trains in a new folder, in `resumed`, or in a branch of it from checkpoint `step`."""
    config = setup.config
    preflight.require_same_tokens(config, setup.data)  # first, since it waits for hosts that still download
    with _watch_first_exchange(config):
        connect(setup, peers())
    if resumed and _branch.is_branch(resumed, config):
        with _branch.branch(resumed, step, config) as folder:
            _consent.note_consent(config, folder)
            return train(setup, folder, resume=True)
    folder = resumed or runs._new_folder_for_all(config)
    _consent.note_consent(config, folder)
    return train(setup, folder, resume=resumed is not None, rewind_to=step)


def _report_error(error: Exception) -> None:
    """Prints an error in one line. Raises it if a traceback is wanted, or if `command` has to report a lost process."""
    exit_if_closed(error)
    is_lost = peers() is not None and not isinstance(error, OutOfMemory) and lost_peer(error)
    if os.environ.get("SCAPE_TRACEBACK") or is_lost:
        raise error
    _print_error(f"error: {error}")


def _report_outcome(outcome: Outcome, config: settings.Config) -> None:
    """Prints why a run failed, and its summary if it has one."""
    if outcome.exit_code == NOT_WRITTEN:  # A write also fails when another process is lost during it.
        _wait_for_lost_peer_report()
    # Only this process knows that it could not write. Other failures are the same on all, and the first reports them.
    if outcome.failure and (is_first() or outcome.exit_code == NOT_WRITTEN):
        _print_error(f"error: {outcome.failure}")
    if outcome.summary is not None:
        show_summary(outcome, console_on())
        if not outcome.failure and (warning := worse_warning(outcome.summary, config)):
            print(warning, flush=True)


@contextlib.contextmanager
def _watch_first_exchange(config: settings.Config) -> Iterator[None]:
    """Lets a signal or the watchdog end a first exchange that hangs in native code, where no Python handler runs."""
    if (others := peers()) is None:
        yield
        return
    secs, reporter = config.run.hang_secs, HangReporter(others, lambda: 0)  # The step is still 0.
    with (
        StopSignals(lambda number: _exit_immediately(number, None)),
        Watchdog(reporter.report, least_secs=secs, rare_secs=max(secs, _FIRST_EXCHANGE_SECS)) as watchdog,
    ):
        watchdog.begin_phase("first exchange")
        yield


def _prepare_start(given: _Arguments, flags: Flags) -> tuple[_resolver.Request | None, Place | None]:
    """Checks the settings and fetches the model. Returns the request, and the folder of the run to resume.

    The request is None on a host that lacks that folder.
    """
    run = None if given.resume in (None, _NEWEST) else trained._run_and_step(str(given.resume)).run
    if run is not None and _new_host.lacks_run(run, flags):
        return None, run
    request, resumed = _request(given)
    config = _resolver.resolve(request).config
    # The consent of the first process is enough, since the others must have its settings.
    if resumed and describe(os.environ, flags).index == 0:
        _consent.require_consent(config, resumed, given={*request.flags, *request.file.values})
    source = config.checkpoint.parameters_from
    if not resumed and source and trained.is_hf(source):
        # The weights are fetched before other processes wait for this one.
        if not any(trained.local_hf_folder(source).glob("*.safetensors")):
            raise ValueError(f"there are no .safetensors files in {source}. Save the model in that format.")
    return request, resumed


def _join(
    request: _resolver.Request | None,
    resumed: Place | None,
    arguments: _Arguments,
    cluster: Flags,
    secs: float,
) -> tuple[_resolver.Request, int]:
    """Joins the other processes, which must have the same settings. Returns the request and the number of processes.

    `request` is None on a host that lacks the run to resume. It then takes the run's settings from rank 0.
    """
    config = _resolver.resolve(request).config if request else None
    if config:
        keep_heap_for(config)  # before the threads that join the processes
    processes = join(flags=cluster, settings=_facts_to_compare(config, resumed, arguments), timeout_secs=secs)
    if resumed and processes > 1:
        config_of_first = _new_host.settings_of_first(config)  # All processes take part.
        if config is None:
            request = _request(arguments, stored=config_of_first)[0]
            config = _resolver.resolve(request).config
            _new_host.require_same_settings(config_of_first, config, cluster)
            keep_heap_for(config)
    assert request is not None
    return request, processes


def _facts_to_compare(
    config: settings.Config | None, resumed: Place | None, arguments: _Arguments
) -> dict[str, object]:
    """Returns what this process compares with the others when it joins them. A host without the run has no `config`."""
    resume_facts = {"--resume": resumed is not None, "the step of --resume": arguments.checkpoint_step}
    # The settings that a resume derives may differ between disks, and process 0 derives them anew.
    if config:
        return {
            key: x for key, x in settings.dotted(config).items() if key not in SET_BY_RESUME
        } | resume_facts
    facts: dict[str, object] = {NO_SETTINGS: True}
    is_branch = any(flag.startswith("--run.folder") for flag in arguments.flags)
    if not is_branch:  # else the others' run.folder is the new one
        facts["run.folder"] = resumed
    return facts | resume_facts


def parse(arguments: list[str]) -> tuple[settings.Config, Place | None]:
    """Returns the settings for these arguments of `train`, before it sees text and devices, and the run to resume."""
    request, resumed = _request(_read_arguments(arguments))
    return _resolver.resolve(request).config, resumed


def parse_flags(arguments: Sequence[str], **for_help: Any) -> dict[str, Any]:
    """Returns the dotted settings that the flags give. Whether they fit together is left to the resolver."""
    with gather_problems() as problems:
        options = (tyro.conf.FlagConversionOff,)  # flags are spelled --model.remat True or False
        parsed = tyro.cli(
            settings.Config,
            args=respell_values(settings.Config, arguments),
            config=options,
            use_underscores=True,
            **for_help,
        )
        problems.clear()  # They are found again when the resolver checks all settings together.
    return {key: x for key, x in settings.dotted(parsed).items() if key in map(flag_name, arguments)}


def _read_arguments(arguments: list[str]) -> _Arguments:
    """Splits the arguments of `train`, and reads their settings file."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config")
    parser.add_argument("--config-file")
    parser.add_argument("--resume", nargs="?", const=_NEWEST)
    options, flags = parser.parse_known_args(arguments)
    file = settings.read_settings(options.config_file) if options.config_file else StoredSettings()
    return _Arguments(options.config, options.resume, file, flags)


def _request(
    arguments: _Arguments, stored: settings.Config | None = None
) -> tuple[_resolver.Request, Place | None]:
    """Returns what the arguments ask for, and the folder of the run to resume, if any.

    A resumed run starts from the settings in its folder. A host that lacks the folder passes them as `stored`.
    """
    resume, folder = arguments.resume, None
    if resume is not None:
        if arguments.config:
            raise ValueError("--resume takes the settings from the run's folder; leave --config out.")
        folder = runs.latest() if resume == _NEWEST else trained._run_and_step(resume).run
        stored = stored or _settings_to_resume(folder, arguments.checkpoint_step)
    preset = "" if stored else arguments.config or "demo"
    checkpoint_config = runs.saved_config(folder, arguments.checkpoint_step) if folder else None
    with_model = functools.cache(_finetuning.with_model)  # A request is resolved many times.
    without_flags = _resolver.Request(preset, stored, arguments.file, {}, with_model, checkpoint_config)
    flags = _parse_or_show_help(arguments.flags, without_flags)
    if stored and folder:
        _refuse_other_parameters({**arguments.file.values, **flags}, stored, folder)
    return without_flags._replace(flags=flags), folder


def _settings_to_resume(run: Place, step: int | None) -> settings.Config:
    """Returns a run's newest settings. A named checkpoint keeps its own schedule, since a later one did not lead there."""
    newest = runs.load_config(run)
    saved = runs.saved_config(run, step) if step is not None else None
    return dataclasses.replace(newest, schedule=saved.config.schedule) if saved else newest


def _parse_or_show_help(words: list[str], base: _resolver.Request) -> dict[str, Any]:
    """Returns the dotted settings that the words give. --help shows those of `base` as the defaults, and exits."""
    optimizers = ", ".join(f"{key} ({kind.summary})" for key, kind in METHODS.items())
    description = f"{here(__doc__ or '')}\nConfigurations: {', '.join(PRESETS)}.\n\nOptimizers: {optimizers}."
    asks_for_help = "-h" in words or "--help" in words
    defaults = _resolver.resolve(base).config if asks_for_help else settings.Config()
    return parse_flags(words, default=defaults, prog=program(), description=description)


def _refuse_other_parameters(asked: dict[str, Any], stored: settings.Config, folder: Place) -> None:
    """Raises ValueError if a run that has a checkpoint is asked to start from other parameters."""
    before = settings.dotted(stored)
    for key in ("checkpoint.parameters_from", "checkpoint.parameters_worker"):
        if asked.get(key, before[key]) != before[key] and finished_steps(folder):
            raise ValueError(
                f"{key} has no effect on a run that has begun. To go back to one of its checkpoints with the whole "
                f"state, give --resume {folder}/checkpoints/STEP. To start from other parameters, leave out --resume."
            )


def _explain(
    request: _resolver.Request, now: Resolution, lay_out: Callable[[Resolution], Resolution] | None = None
) -> None:
    """Prints which settings were derived and why, and warns of those that have no effect or an unexpected
    one.

    `now` is the resolved `request`. `lay_out` is the rule by which its mesh was fitted to the nodes, if there
    was one.
    """

    def without(keys: Collection[str]) -> Resolution:
        """Resolves the request as if the user had not given `keys`."""
        other = _resolver.resolve(request.without(keys))
        return lay_out(other) if lay_out else other

    cautions = (
        *without(()).side_effects(without, now.typed),
        *unused_settings(now.config, now.typed),
        *harmless_settings(now.config, now.typed),
    )
    for line in (*request.file.notes, *now.explain(), *(f"WARNING: {x}" for x in cautions)):
        print(line, flush=True)


def _silence_native_stdout() -> None:
    """Discards native code's stdout, which gloo clutters. Use it on CPUs only, since NCCL prints warnings there."""
    sys.stdout.flush()
    python_output = os.dup(sys.stdout.fileno())
    with open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())
    sys.stdout = open(python_output, "w", buffering=1, encoding=sys.stdout.encoding, errors=sys.stdout.errors)


def show_summary(outcome: Outcome, console: Console) -> None:
    """Prints the results as a table."""
    assert outcome.summary is not None
    table = Table("", "", title="Summary", show_header=False)
    table.columns[1].justify = "right"
    for row in summary_rows(outcome.summary):
        table.add_row(*row)
    console.print(table)
    console.print(f"report: {outcome.folder / REPORT_FILE}", soft_wrap=True, highlight=False)


def _print_error(text: str) -> None:
    with contextlib.suppress(OSError):  # standard error may be a file on a full disk
        print(text, file=sys.stderr, flush=True)


def _wait_for_lost_peer_report() -> None:
    """Gives another thread time to report a lost process and exit, since that may be the real cause of a failure."""
    others = peers()
    if others is None:
        return
    is_lost = others.lost.wait(_LOST_SECS)
    if is_lost:
        time.sleep(_LOST_SECS)


def command() -> int:
    """Runs `main`, and after an error ends this process and those that train with it.

    At a regular exit JAX would wait for the other processes, which wait for this one.
    """
    # `code` stays 2 if `main` raises. After a failure, the other processes print `reason` and exit with `peers_code`.
    code, reason = 2, "its settings, data or memory, as it printed"
    try:
        code = peers_code = main()
        if code == NOT_WRITTEN:
            reason = "the run's folder cannot be written, as it printed"
    except Exception as error:
        others, problem = peers(), lost_peer(error)
        if others is None:
            raise
        _wait_for_lost_peer_report()
        if problem is not None:
            others.abort_run(f"an exchange between the processes failed: {problem}")
            time.sleep(_LOST_SECS)  # another thread may be ending this process
        _print_error(traceback.format_exc())
        reason, peers_code = f"{type(error).__name__}: {str(error)[:300]}", EXIT_CODE
    others = peers()
    if code in (2, NOT_WRITTEN) and others is not None:
        # Supervised peers get the code for a lost process, after which they go on without this one.
        others.fail(reason, EXIT_CODE if supervised_members() else peers_code)
        os._exit(code)
    if code == NOT_WRITTEN:
        os._exit(code)  # at a regular exit, threads that cannot write might be waited for without end
    return code


def await_supervisor() -> int:
    """Runs `command` in a process that a supervisor has started, once that sends the arguments."""
    await_arguments()
    return command()
