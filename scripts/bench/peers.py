"""Times training on this machine's CPUs beside PyTorch, which `make ecosystem` installs. Linux only.

    python scripts/bench/peers.py --out runs/peers.json
    python scripts/bench/peers.py --parts step --cases "3 M"

step: the same GPT from the same parameters, with clipping and AdamW. Both sides must reach the same loss.
hook, on request: examples/torch_hook.py's memory, time and fine-tuning loss. It needs iproute2.

Contestants take turns, in `step` each in a process of its own. A figure is the median and the range of the ratios within a
turn, so it does not change when the speed of the machine drifts.
"""

import contextlib
import dataclasses
import importlib.metadata
import importlib.util
import json
import pathlib
import sys
import tempfile
from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

import numpy as np

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import _json, models
from scape_gasloc.commands import _cli
from scape_gasloc.launch import Cluster
from scripts.bench._lib import revisions
from scripts.bench._lib.common import make_links, provenance, save
from scripts.bench._lib.interface import LINK
from scripts.bench._lib.processes import HEAP_KEPT, ROOT
from scripts.bench._lib.tables import Row, markdown
from scripts.bench._lib.workers import Workers
from scripts.bench._peers.ours import model_of
from scripts.bench._peers.task import Task


@dataclasses.dataclass(frozen=True)
class Settings:
    """Timing beside PyTorch."""

    parts: tuple[Literal["step", "hook"], ...] = ("step",)
    """What to time."""
    cases: tuple[str, ...] = ()
    """Only the cases whose names contain one of these."""
    turns: int = 9
    """Number of turns, in each of which every contestant takes three steps."""
    out: pathlib.Path | None = None
    """JSON file for the figures. It keeps the cases that are not timed now."""


class Contestant(NamedTuple):
    side: Literal["torch", "ours"]
    form: str
    environment: dict[str, str] | None = None
    is_base: bool = False  # ratios are to the fastest of these


CONTESTANTS = {
    "PyTorch, eager": Contestant("torch", "eager", is_base=True),
    "PyTorch, compiled": Contestant("torch", "compiled", is_base=True),
    "PyTorch, compiled, heap kept": Contestant("torch", "compiled", HEAP_KEPT),
    "ours": Contestant("ours", "heap kept"),
    "ours, heap returned": Contestant("ours", "heap returned"),
}
CASES: dict[str, dict[str, Any]] = {
    "step": {
        "3 M, 16 x 128 bytes": Task(4, 256, 257, length=128, batch=16),
        "5 M, 16 x 128 of 8192 tokens": Task(4, 256, 8192, length=128, batch=16),
        "11 M, 4 x 512 bytes": Task(6, 384, 257, length=512, batch=4),
    },
    "hook": {
        "memory": Task(form="memory"),  # with shapes of its own
        "CPU time": Task(6, 384, length=8, processes=2, is_linear=True, period=4, form="exchange"),
        "slow link": Task(6, 384, length=128, batch=16, processes=2, form="step"),
        "distilgpt2": Task(
            length=64, batch=2, processes=2, pretrained="distilbert/distilgpt2", form="finetune"
        ),
    },
}
_PACKAGES = {"step": ("torch",), "hook": ("torch", "transformers", "accelerate")}


@contextlib.contextmanager
def _start(module: str, task: Task, cluster: Cluster, variables: Mapping[str, str]) -> Iterator[Workers]:
    """Runs a module of _peers/ in each process of the cluster, with the same initial weights on both sides."""
    environment = {
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_CPU_DEVICES": "1",
        "XLA_FLAGS": "",
        "PYTHONPATH": str(ROOT),
    }
    environment |= {"GLOO_SOCKET_IFNAME": LINK if cluster.shaped else "lo", **variables}
    with tempfile.NamedTemporaryFile(suffix=".npz") as weights:
        np.savez(weights.name, **dict(named_leaves(models.init_params(model_of(task)))))
        fields = dataclasses.asdict(task) | {"weights": weights.name}
        command = [sys.executable, "-m", f"scripts.bench._peers.{module}", json.dumps(fields)]
        with Workers(cluster, command, environment=environment, timeout_secs=3600) as workers:
            yield workers


def measure_hook(task: Task, turns: int) -> dict[str, Any]:
    """Returns the first rank's figures. Each rank has one thread, and whole steps run over links of 25 Mbit/s."""
    cluster = make_links(2, bandwidth=25e6) if task.form == "step" else Cluster(task.processes, loopback=True)
    with _start("torch_hooks", task, cluster, {"OMP_NUM_THREADS": "1"}) as ranks:
        return ranks.ask(turns=turns)[0]


def time_steps(task: Task, contestants: dict[str, Contestant], turns: int) -> dict[str, Any]:
    """Returns for each contestant the least, median and most seconds of a step, the same of its ratio, and its loss."""
    with contextlib.ExitStack() as stack:
        groups = {}
        for name, (side, form, variables, _) in contestants.items():
            own, cluster = dataclasses.replace(task, form=form), Cluster(1, loopback=True)
            groups[name] = stack.enter_context(_start(side, own, cluster, variables or {}))
        losses = {name: group.ask()[0]["loss"] for name, group in groups.items()}
        if not np.ptp(list(losses.values())) < 1e-2:
            raise SystemExit(
                f"The contestants do not train the same model: after three steps they have the losses {losses}."
            )
        timed = [{name: group.ask()[0] for name, group in groups.items()} for _ in range(turns)]
    secs = {name: np.array([turn[name]["secs"] for turn in timed]) for name in contestants}
    base = min((secs[name] for name in contestants if contestants[name].is_base), key=np.median)
    return {
        name: {"secs": spread(x), "ratio": spread(x / base), "loss": losses[name]} for name, x in secs.items()
    }


def spread(values: Any) -> list[float]:
    return np.quantile(values, [0, 0.5, 1]).round(4).tolist()


def _row(name: str, figures: dict[str, Any]) -> Row:
    return {
        "contestant": name,
        "time (ms)": f"{1e3 * figures['secs'][1]:.0f}",
        "ratio": "{1:.2f} ({0:.2f} to {2:.2f})".format(*figures["ratio"]),
    }


def main(settings: Settings) -> dict[str, Any]:
    names = [(part, name) for part in settings.parts for name in CASES[part]]
    chosen = [(part, name) for part, name in names if any(x in name for x in settings.cases or [""])]
    if not chosen:
        raise SystemExit(
            f"--cases {settings.cases} match no case. Give parts of these names: {[x for _, x in names]}."
        )
    if settings.turns < 1:
        raise SystemExit(f"turns must be at least 1, got {settings.turns}.")
    packages = ["jax", *{name for part, _ in chosen for name in _PACKAGES[part]}]
    if not all(map(importlib.util.find_spec, packages)):
        raise SystemExit("This comparison needs PyTorch. Run make ecosystem.")
    result: Any = _json.loads(settings.out.read_text()) if settings.out and settings.out.exists() else {}
    result |= provenance("bench/peers") | {name: importlib.metadata.version(name) for name in packages}
    for part, name in chosen:
        print(f"{part}: {name} ...", flush=True)
        case, turns = CASES[part][name], settings.turns
        figures = measure_hook(case, turns) if part == "hook" else time_steps(case, CONTESTANTS, turns)
        result.setdefault(part, {})[name] = figures
        result.setdefault("code", {})[f"{part}: {name}"] = revisions.stamp(
            ["compress"] if part == "hook" else []
        )
        print(figures if part == "hook" else markdown([_row(*x) for x in figures.items()]), flush=True)
        if settings.out:
            save(settings.out, result, indent=1)
    return result


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
