"""Trains a language model with little communication between its workers.

    scape-gasloc train --config demo
    scape-gasloc train --config scape-demo --optimizer.density 0.01 --mesh.data 4 --run.steps 100
    scape-gasloc train --config gasloc-demo --outer.local_steps 30
    scape-gasloc train --config finetune --checkpoint.parameters_from HuggingFaceTB/SmolLM2-135M --data.source notes
    scape-gasloc train --resume runs/demo-1

--config NAME chooses a set of defaults. --config-file FILE (JSON or YAML) changes some of them, and flags with dotted names,
listed below, override both. The results go to a new folder in runs/.

Ctrl-C or SIGTERM saves a checkpoint after the current step and ends the run; a second one ends it at once. --resume FOLDER
resumes a run from its newest checkpoint with its saved settings, and --resume alone resumes the newest run. --run.folder,
--resume and --data.source also take s3://BUCKET/NAME and gs://BUCKET/NAME.

To train on several machines, start the same command on each. They need not share a disk. Under srun and mpirun
the processes find each other. Otherwise add --coordinator HOST:PORT --processes N --process I, or set
JAX_COORDINATOR_ADDRESS, JAX_NUM_PROCESSES and JAX_PROCESS_ID. They wait for each other for --start-timeout SECS, 300 by
default. With --processes 1 each process trains on its own.

The exit code is 0 when the run is done, 1 if too many steps were skipped or the final loss is not finite, 2 for wrong
settings or missing memory or data, 74 if the run's folder cannot be written, 75 if a process was lost or hung (resume the
run), 130 after Ctrl-C, 141 if the output is a closed pipe and 143 after SIGTERM.
"""

import argparse
import contextlib
import os
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
from rich.console import Console
from rich.table import Table

from _scape_common.legacy import legacy_getattr
from _scape_common.mesh.nodes import FLAT_MESH
from scape_gasloc import config as settings
from scape_gasloc._broken_pipe import exit_if_closed
from scape_gasloc._files import Place, place
from scape_gasloc._shell_commands import here
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import _finetuning, _new_host, _settings
from scape_gasloc.commands._cli import print_anywhere, program
from scape_gasloc.commands._swarm_advice import swarm_commands
from scape_gasloc.config._optimizers import OPTIMIZERS
from scape_gasloc.config._unused_settings import unused_settings
from scape_gasloc.config.presets import _PAPER_RECIPES, PRESETS
from scape_gasloc.distributed import join, peers, require_same_devices, take_flags
from scape_gasloc.distributed._consistency import NO_SETTINGS, UnlikeDevices
from scape_gasloc.distributed._group import Flags, describe
from scape_gasloc.distributed._host_collectives import is_first
from scape_gasloc.distributed._join import call_off
from scape_gasloc.distributed._peer_errors import Missing, lost_peer
from scape_gasloc.distributed._peers import EXIT_CODE
from scape_gasloc.distributed.programs import PROGRAMS, compile_once, keep_programs
from scape_gasloc.evaluate import trained
from scape_gasloc.report import REPORT_FILE, summary_rows
from scape_gasloc.report._terminal import console_on
from scape_gasloc.train import NOT_WRITTEN, Outcome, _suggestions, build, preflight, prepare_for, train
from scape_gasloc.train._gloo_warmup import connect
from scape_gasloc.train._nodes import lay_out_by_node
from scape_gasloc.train._sharing import keep_heap_for, prepare_heap
from scape_gasloc.train.summary import worse_warning

_NEWEST = "newest"
_LOST_SECS = 5.0
__getattr__ = legacy_getattr(__name__)


class _Arguments(NamedTuple):
    """Holds the values of --config and --resume, the settings in --config-file, and the dotted flags."""

    config: str | None
    resume: str | None
    in_file: Mapping[str, Any]
    flags: list[str]


def main(arguments: list[str] | None = None) -> int:
    """Trains and prints a summary; returns the exit code."""
    print_anywhere()
    warnings.filterwarnings("ignore", FLAT_MESH)  # the run says the same with its own flags
    os.umask(os.umask(0) | 0o002)  # the files of a run must not be writable by everyone
    try:
        flags, start_secs, rest = take_flags(sys.argv[1:] if arguments is None else arguments)
        prepare_heap()
        try:
            given = _read_arguments(rest)
            config, resumed, chosen = _prepare_start(given, flags)
        except (ValueError, OSError) as error:  # perhaps on this host alone, which lacks a file
            exit_if_closed(error)
            if os.environ.get("SCAPE_TRACEBACK"):
                raise
            _print_error(f"error: {error}")
            call_off(flags, str(error), start_secs)
            return 2
        picks_batch = chosen is not None and "data.global_batch" not in chosen
        config, processes = _join(config, resumed, given, flags, start_secs)
        if not resumed:
            config = _finetuning.set_up_data(config, chosen, processes)
            if given.config not in _PAPER_RECIPES:
                explicit = _settings.explicit_keys(given.flags, given.in_file)
                config = lay_out_by_node(config, explicit, processes, picks_batch)
        else:
            config = _finetuning.configure_resume(config, resumed)
        prepare_for(config, processes, runs.cpu_devices(resumed) if resumed and processes == 1 else None)
        if processes > 1 and sys.stdout is not None and jax.default_backend() == "cpu":
            _silence_native_stdout()
        require_same_devices()
        if not resumed:
            config = _finetuning.fit_to_devices(config, chosen)
        if is_first():
            _warn_of_unused(config, given)
        if processes > 1:
            compile_once(PROGRAMS)
        else:
            keep_programs(PROGRAMS)
        try:
            setup = build(config)
        except preflight.LacksMemoryOrData as error:
            if resumed or processes > 1:
                raise
            raise ValueError(f"{error}\n{_suggestions.commands(config, rest)}".rstrip()) from None
        # First, since it waits for hosts that still download them.
        preflight.require_same_tokens(config, setup.data)
        connect(setup, peers())
        preflight.agree_on_kernels(config)
        folder = resumed or runs._new_folder_for_all(config)
        outcome = train(setup, folder, resume=resumed is not None)
    except (ValueError, OSError) as error:
        exit_if_closed(error)
        if os.environ.get("SCAPE_TRACEBACK") or (peers() is not None and lost_peer(error)):
            raise
        _print_error(f"error: {error}")
        if isinstance(error, UnlikeDevices) and not resumed:
            _print_error(swarm_commands(_resolve(given)[0], rest, describe(os.environ, flags), picks_batch))
        return EXIT_CODE if isinstance(error, Missing) else 2
    if outcome.exit_code == NOT_WRITTEN:
        _wait_for_lost_peer_report()
    if outcome.failure and (is_first() or outcome.exit_code == NOT_WRITTEN):
        _print_error(f"error: {outcome.failure}")
    if outcome.summary is not None:
        show_summary(outcome, console_on())
        if not outcome.failure and (warning := worse_warning(outcome.summary, config)):
            print(warning, flush=True)
    return outcome.exit_code


def _prepare_start(
    given: _Arguments, flags: Flags
) -> tuple[settings.Config | None, Place | None, set[str] | None]:
    """Calls `_resolve` and fetches the model. The settings are None on a host that lacks the run to resume."""
    resume = given.resume
    if resume is not None and resume != _NEWEST and _new_host.lacks_run(place(resume), flags):
        return None, place(resume), None
    config, resumed, chosen = _resolve(given)
    if not resumed and (source := config.checkpoint.parameters_from) and trained.is_hf(source):
        # The weights are fetched before other processes wait for this one.
        if not any(trained.hf_here(source).glob("*.safetensors")):
            raise ValueError(f"there are no .safetensors files in {source}. Save the model in that format.")
    return config, resumed, chosen


def _join(
    config: settings.Config | None,
    resumed: Place | None,
    given: _Arguments,
    flags: Flags,
    secs: float,
) -> tuple[settings.Config, int]:
    """Joins the other processes. Returns the settings, from rank 0 if this host has none, and the number of processes."""
    facts: dict[str, object] = {NO_SETTINGS: True, "run.folder": resumed}
    if config is not None:
        keep_heap_for(config)  # before the threads that join the processes
        facts = settings.dotted(config)
    processes = join(flags=flags, settings=facts | {"--resume": resumed is not None}, timeout_secs=secs)
    if resumed and processes > 1:
        first = _new_host.settings_of_first(config)
        if config is None:
            config = _resolve(given, stored=first)[0]
            _new_host.require_same_settings(first, config, flags)
            keep_heap_for(config)
    assert config is not None
    return config, processes


def parse(arguments: list[str]) -> tuple[settings.Config, Place | None]:
    """Returns the settings, and the folder of the run to resume."""
    return _parse(arguments)[:2]


def _read_arguments(arguments: list[str]) -> _Arguments:
    """Splits the arguments of `train`, and reads their settings file."""
    first = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    first.add_argument("--config")
    first.add_argument("--config-file")
    first.add_argument("--resume", nargs="?", const=_NEWEST)
    options, flags = first.parse_known_args(arguments)
    in_file = settings.read_values(options.config_file) if options.config_file else {}
    return _Arguments(options.config, options.resume, in_file, flags)


def _parse(
    arguments: list[str], more: Callable[[settings.Config, list[str]], list[str]] = lambda base, flags: []
) -> tuple[settings.Config, Place | None, set[str] | None]:
    """Parses flags, plus those from `more`, into the config, the folder to resume and `finetune`'s explicit keys."""
    return _resolve(_read_arguments(arguments), more)


def _resolve(
    options: _Arguments,
    more: Callable[[settings.Config, list[str]], list[str]] = lambda base, flags: [],
    stored: settings.Config | None = None,
) -> tuple[settings.Config, Place | None, set[str] | None]:
    """Computes `_parse` for arguments that are read. `stored` stands in for the settings in the folder to resume."""
    rest, in_file = list(options.flags), options.in_file
    folder, name = None, options.config or "demo"
    if options.resume is not None:
        if options.config:
            raise ValueError("--resume takes the settings from the run's folder; leave --config out.")
        folder = runs.latest() if options.resume == _NEWEST else place(options.resume)
        base = stored or runs.load_config(folder)
    else:
        base = _settings.base_config(name, rest, in_file)
    base = _settings.apply_file(base, in_file, rest)
    rest += more(base, rest)
    assert __doc__
    optimizers = ", ".join(f"{key} ({kind.summary})" for key, kind in OPTIMIZERS.items())
    description = f"{here(__doc__)}\nConfigurations: {', '.join(PRESETS)}.\n\nOptimizers: {optimizers}."
    for_help = {"prog": program(), "description": description}
    if folder is not None:
        return _settings.apply_flags(base, rest, **for_help), folder, None
    picks = name == _settings.FINETUNE
    # The model's shape comes first, so that flags can change it.
    source = _settings.peek_setting(base, rest, "checkpoint.parameters_from")
    config = _settings.apply_flags(_finetuning.with_model(base, source, picks), rest, **for_help)
    chosen = _settings.explicit_keys(rest, in_file) if picks else None
    return _settings.tune_defaults(name, config, rest, in_file), None, chosen


def _warn_of_unused(config: settings.Config, given: _Arguments) -> None:
    for warning in unused_settings(config, _settings.given_keys(given.flags, given.in_file)):
        print(f"WARNING: {warning}", flush=True)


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
    if others is not None and others.lost.wait(_LOST_SECS):
        time.sleep(_LOST_SECS)


def command() -> int:
    """Runs `main`, and after an error ends this process and those that train with it.

    At a regular exit JAX would wait for the other processes, which wait for this one.
    """
    code, reason = 2, "its settings, data or memory, as it printed"
    try:
        code = code_of_others = main()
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
        reason, code_of_others = f"{type(error).__name__}: {str(error)[:300]}", EXIT_CODE
    others = peers()
    if code in (2, NOT_WRITTEN) and others is not None:
        others.fail(reason, code_of_others)
        os._exit(code)
    if code == NOT_WRITTEN:
        os._exit(code)  # at a regular exit, threads that cannot write might be waited for without end
    return code
