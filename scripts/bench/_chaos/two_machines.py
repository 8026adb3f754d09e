"""Runs the commands of docs/cluster.md for two machines with a tiny model on separate disks, and kills them for chaos.py."""

import itertools
import os
import pathlib
import random
import re
import shlex
import signal
import time
from collections.abc import Mapping, Sequence
from typing import Any

from scape_gasloc import _json, models
from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.launch._cluster import _free_port
from scape_gasloc.report import CONFIG_FILE, SUMMARY_FILE
from scripts.bench._chaos.settings import END_SECS, START_SECS, Settings
from scripts.bench._lib.hosts import NEEDS, Host, can_be_made
from scripts.bench._lib.processes import ROOT, Group, cache_variables, last_step, losses

KINDS = ("kill first", "kill second", "kill all", "kill all at the start")


def commands(name: str) -> list[list[str]]:
    """Returns the arguments of the page's commands of this name for two machines, with a free port on loopback."""
    page = (ROOT / "docs" / "cluster.md").read_text().replace("\\\n", "")
    page = page.replace("FIRST:12345", f"127.0.0.1:{_free_port()}")
    return [shlex.split(line) for line in re.findall(rf"scape-gasloc {name} (.*runs/pair.*)", page)]


def _value_of(flag: str) -> str:
    words = commands("train")[0]
    return words[words.index(flag) + 1]


def furnish(home: pathlib.Path) -> None:
    """Gives a host the text, and a tiny model in a folder that has the name of the page's."""
    model, notes = (home / _value_of(flag) for flag in ("--checkpoint.parameters_from", "--data.source"))
    tokenizer = get_tokenizer("byte")
    shape = models.LlamaConfig(
        vocab_size=tokenizer.vocab_size, max_length=64, n_layers=1, width=32, n_heads=2, ff_width=64
    )
    models.export_hf(shape, models.init_params(shape), model)
    tokenizer.save(model)
    notes.mkdir()
    (notes / "tides.txt").write_text("".join(f"The tide came in at {i}.\n" for i in range(2000)))


class Pair:
    """Two hosts below `folder`. `flags` are added to the command that starts the run, and no wait is longer than `secs`."""

    def __init__(
        self, folder: pathlib.Path, flags: Sequence[str], environment: Mapping[str, str], secs: float
    ):
        if not can_be_made():
            raise ValueError(f"{NEEDS}.")
        self._folder, self._flags, self._secs = folder, flags, secs
        self._environment = {**environment, "HF_HUB_OFFLINE": "1"}
        self._environment.pop("JAX_COMPILATION_CACHE_DIR", None)  # each host has its own
        self.hosts = [Host(folder / f"host{index}") for index in range(2)]
        self.runs = [host.home / _value_of("--run.folder") for host in self.hosts]
        self._start_secs = 10.0
        for host in self.hosts:
            furnish(host.home)

    def start(self, *more: str) -> Group:
        """Starts the run, or resumes it if the first host has one."""
        resumes = (self.runs[0] / CONFIG_FILE).exists()
        own = [words for words in commands("train") if ("--resume" in words) == resumes]
        flags = more if resumes else (*self._flags, *more)
        return Group(self._folder, flags, self.hosts, self._environment, own_arguments=own)

    def finish(self, *more: str) -> float:
        """Trains to the end, and returns the validation loss."""
        with self.start(*more) as group:
            group.finish(self._secs)
        return _json.loads((self.runs[0] / SUMMARY_FILE).read_bytes())["validation_loss"]

    def kill(self, kind: str, steps: int, rng: random.Random) -> dict[str, Any]:
        """Starts the hosts, and kills one or both about `steps` steps later. Returns a row of chaos.json."""
        run, began = self.runs[0], time.monotonic()
        at, saved = last_step(run) + steps, max(finished_steps(run), default=0)
        victims = {"kill first": [0], "kill second": [1]}.get(kind, [0, 1])
        with self.start() as group:
            has_started = lambda: "first step after" in group.output(0)  # noqa: E731
            if kind == "kill all at the start":
                moment = began + rng.uniform(0.5, 1) * self._start_secs  # the first half is Python's imports
                group.wait_until(lambda: has_started() or time.monotonic() > moment, self._secs)
            else:
                group.wait_until(has_started, self._secs)
                self._start_secs = time.monotonic() - began
                group.wait_until(lambda: last_step(run) >= at, self._secs)
                time.sleep(rng.random() * 0.3)
            for index in victims:
                group.signal(index, signal.SIGKILL)
            killed = time.monotonic()
            codes = group.codes(END_SECS)
            has_resumed = not (saved and has_started()) or f"resuming from step {saved}\n" in group.output(0)
        reached, going_on = last_step(run), max(finished_steps(run), default=0)
        return {
            "kind": kind,
            "step": reached,
            "codes": codes,
            "secs": round(time.monotonic() - killed, 2),
            "lost_steps": max(0, reached - going_on),
            "as_documented": has_resumed
            and codes == [-signal.SIGKILL if i in victims else 75 for i in range(2)],
        }


def run(settings: Settings) -> dict[str, Any]:
    """Returns the faults, and the losses of the disturbed and the undisturbed run by step."""
    # The schedule needs the length in advance, and the run must outlast its faults.
    steps = (settings.faults + 2) * 2 * (settings.steps_between + settings.checkpoint_every)
    # With one checkpoint kept, pruning too early would leave the hosts none in common.
    flags = f"--run.steps {steps} --checkpoint.every {settings.checkpoint_every} --checkpoint.keep 1 --log.every 1"
    options = (
        [*flags.split(), *settings.arguments],
        os.environ | cache_variables(settings.work),
        START_SECS + steps,
    )
    pairs = {name: Pair(settings.work / name, *options) for name in ("disturbed", "undisturbed")}
    faults, rng = [], random.Random(settings.seed)
    for _, kind in zip(settings.fault_numbers(), itertools.cycle(KINDS)):
        faults.append(pairs["disturbed"].kill(kind, rng.randint(1, 2 * settings.steps_between), rng))
        print(faults[-1], flush=True)
    # The validation loss stands for the step after the last.
    return {"faults": faults} | {
        name: {steps + 1: x.finish()} | losses(x.runs[0]) for name, x in pairs.items()
    }
