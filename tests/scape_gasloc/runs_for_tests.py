"""Small runs for the tests of the trainer: token files of a learnable text, settings of a few seconds."""

import io
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import orbax.checkpoint as ocp

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints, runs
from scape_gasloc.config._unused_settings import unused_settings
from scape_gasloc.data.token_file import write_tokens
from scape_gasloc.report import metrics
from scape_gasloc.train import build, restore, save, train
from scape_gasloc.train._build import make_method
from scape_gasloc.train._state import State, _make_loader
from scape_gasloc.train.summary import startup_text
from tests import quick_compile

ROOT = Path(__file__).parents[2]
PRETRAIN = ROOT / "scripts" / "pretrain.py"


def write_corpus(folder, *, vocab_size=61, tokens=20_000, tokenizer="test"):
    """A text in which each token mostly follows from the one before, so that a model learns within a few
    steps.
    """
    rng = np.random.default_rng(0)
    follows = rng.permutation(vocab_size)
    for name, count in (("train", tokens), ("validation", tokens // 10)):
        ids = np.zeros(count, np.int64)
        noise = rng.random(count) < 0.1
        random = rng.integers(0, vocab_size, count)
        for i in range(1, count):
            ids[i] = random[i] if noise[i] else follows[ids[i - 1]]
        write_tokens(folder / f"{name}.tokens", [ids], vocab_size, tokenizer)
    return folder


# Embedding, head and the layers' last matrix stay sparse: each sparse leaf costs a second to compile.
DENSE = ["norm", "attention", "up", "gate"]
BITS = {"optimizer.name": "adamw", "optimizer.bits": 2, "optimizer.dense": settings.OptimizerConfig.dense}


def tiny(corpus, **changes):
    """The tiny preset on `corpus`: 4 workers, density 0.1, 10 steps."""
    values = {
        "model.vocab_size": 61, "data.source": str(corpus), "run.steps": 10, "eval.every": 0,
        "eval.final_batches": 1, "checkpoint.every": 0, "log.every": 1, "log.tensorboard": False,
        "optimizer.block_size": 64, "optimizer.dense": DENSE,
    }  # fmt: skip
    values |= {key.replace("__", "."): value for key, value in changes.items()}
    return settings.update(settings.preset("tiny"), values)


def train_in(setup, folder, *, resume=False):
    """Trains in a new folder, or resumes there; returns (outcome, records, printed text)."""
    if not resume:
        runs.new_folder(settings.update(setup.config, {"run.folder": str(folder)}))
    outcome = train(setup, folder, resume=resume, out=(out := io.StringIO()))
    return outcome, metrics.read(folder), out.getvalue()


def header_of(setup):
    """What a new run prints at its start."""
    with _make_loader(setup) as loader:
        return startup_text(
            setup, Path("run"), State(0, None, None, loader, {"tokens": 0}, method=make_method(setup))
        )


def logged(records, key="loss"):
    """The values of `key` in the records that have it."""
    return [record[key] for record in records if key in record]


def losses_of(config, folder, *, resume=False, says=""):
    """The losses of a run that succeeds and prints `says`."""
    outcome, records, told = train_in(build(config), folder, resume=resume)
    assert outcome.exit_code == 0 and says in told, told
    return logged(records)


def advance(setup, state, steps):
    """Takes so many steps, whole rounds of them, as the trainer does; returns the losses that it would log."""
    losses, end = [], state.step + steps
    while state.step < end:
        ahead = state.method.steps_ahead(state.step)
        batch = state.method.read(state.loader, ahead)
        state.params, state.opt_state, measured = state.method.advance(
            state.params, state.opt_state, batch, ahead
        )
        losses += [float(found["loss"]) for found in state.method.collect([measured]).records()]
        state.step += ahead
    return losses


def save_run(setup, state, folder):
    """Makes the folder of a run whose only checkpoint is `state`, and closes its loader."""
    runs.new_folder(settings.update(setup.config, {"run.folder": str(folder)}))
    with state.loader, Checkpoints(folder) as checkpoints:
        save(setup, state, checkpoints)


def restored(setup, folder):
    """The state from which `setup` would resume, with its loader closed."""
    with Checkpoints(folder) as checkpoints, (state := restore(setup, checkpoints)).loader:
        return state


def saved_state(setup, folder, step):
    with Checkpoints(folder) as checkpoints:
        return checkpoints.restore(*make_method(setup).abstract(), setup.config, step)


def stored_arrays(folder, step):
    """All arrays of a checkpoint as saved, without a run to fit them to."""
    restore = ocp.args.StandardRestore
    with ocp.CheckpointManager(folder.absolute() / "checkpoints") as manager:
        found = manager.restore(step, args=ocp.args.Composite(params=restore(), opt_state=restore()))
    return {
        f"{item}/{path}": np.asarray(x) for item in ("params", "opt_state") for path, x in found[item].items()
    }


def options(config):
    """The command line that gives `config` from the tiny preset."""
    base, arguments = settings.dotted(settings.preset("tiny")), ["--config", "tiny"]
    for key, value in settings.dotted(config).items():
        if unused_settings(config, [key]):  # which a new run refuses
            continue
        # The command line would pick an outer step.
        if value != base[key] or (key == "outer.learning_rate" and config.outer.name != "none"):
            arguments += [f"--{key}", *(map(str, value) if isinstance(value, tuple) else [str(value)])]
    return arguments


def command(*arguments):
    return [sys.executable, str(PRETRAIN), *arguments]


def environment():
    """For a process of its own: CPU, the repository's packages, and JAX free to make its own number of
    devices.
    """
    changed = {
        "JAX_PLATFORMS": "cpu",
        "PYTHONPATH": str(ROOT),
        "PYTHONUNBUFFERED": "1",
        **quick_compile.ENVIRONMENT,
    }
    return {k: v for k, v in os.environ.items() if k not in ("XLA_FLAGS", "JAX_NUM_CPU_DEVICES")} | changed


def python(*arguments, cwd=None, timeout=120):
    """Runs Python to its end in a process of its own."""
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=cwd,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=timeout,
    )


def pretrain(*arguments, cwd, timeout=120):
    return python(PRETRAIN, *arguments, cwd=cwd, timeout=timeout)


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def together(*arguments_of_each, variables=({}, {}), cwd=ROOT, secs=300):
    """Runs the processes at the same time; returns (exit code, output, errors) of each."""
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", *map(str, arguments)],
            cwd=cwd,
            env=environment() | own,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for arguments, own in zip(arguments_of_each, variables, strict=True)
    ]
    try:
        told = [process.communicate(timeout=secs) for process in processes]
    finally:
        for process in processes:
            process.kill()
    return [(process.returncode, *text) for process, text in zip(processes, told, strict=True)]


def pair(module, *extra):
    """Two processes by flags, each with what is its own."""
    port = free_port()
    return [
        [module, "--coordinator", f"127.0.0.1:{port}", "--processes", 2, "--process", index, *own]
        for index, own in enumerate(extra)
    ]


def wait_for(condition, tell=str, secs=20):
    """Polls `condition()`; a failure shows `tell()`."""
    deadline = time.monotonic() + secs
    while not condition():
        assert time.monotonic() < deadline, tell()
        time.sleep(0.01)
