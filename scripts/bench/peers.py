"""Times training on this machine's CPUs beside PyTorch, which `make ecosystem` installs. Linux only.

    python scripts/bench/peers.py --out docs/results/peers.json
    python scripts/bench/peers.py --parts exchange --cases "2 processes"

step: the same GPT from the same parameters, with clipping and AdamW. Both sides must reach the same loss.
exchange: exchange and update of 11 M parameters by several processes over loopback, beside DDP over gloo.
compress, whitening: a step with and without it.
start: seconds from the command to the end of the first step.

On request:
pretrained: step with a model from the hub, beside transformers.
update: the optimizer alone, beside optax's clipping and AdamW as people run them.
swarm: an exchange between two members over loopback, with the outer step, beside a copy of as many bytes over plain TCP.
hook: examples/torch_hook.py's memory, time and fine-tuning loss. Its contestants share processes, and it needs iproute2.

Every contestant has processes of its own, and they take turns. A figure is the median and the range of the ratios within a
turn, so it does not change when the speed of the machine drifts.
"""

import contextlib
import dataclasses
import importlib.metadata
import importlib.util
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple, get_args

import numpy as np

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import _json, models
from scape_gasloc.commands import _cli
from scape_gasloc.launch._cluster import _free_port
from scape_jax._compress.subspace import REFRESH_EVERY
from scape_jax._whiten.transformation import EVERY
from scripts.bench._lib import revisions
from scripts.bench._lib.common import provenance, save
from scripts.bench._lib.processes import HEAP_KEPT, ROOT
from scripts.bench._peers import hook as _hook
from scripts.bench._peers.ours import model_of
from scripts.bench._peers.task import MARK, Task

Part = Literal["step", "exchange", "compress", "whitening", "start", "pretrained", "update", "swarm", "hook"]


@dataclasses.dataclass(frozen=True)
class Settings:
    """Timing beside PyTorch."""

    parts: tuple[Part, ...] = ("step", "exchange", "compress", "whitening", "start")
    """What to time."""
    cases: tuple[str, ...] = ()
    """Only the cases whose names contain one of these."""
    turns: int = 9
    """Number of turns, in each of which every contestant takes three steps. Starts get a third as many."""
    out: pathlib.Path | None = None
    """JSON file for the figures. It keeps the cases that are not timed now."""


class Contestant(NamedTuple):
    side: Literal["torch", "ours", "update", "swarm"]
    form: str
    environment: dict[str, str] | None = None
    is_base: bool = False  # ratios are to the fastest of these


CONTESTANTS = {
    "step": {
        "PyTorch, eager": Contestant("torch", "eager", is_base=True),
        "PyTorch, compiled": Contestant("torch", "compiled", is_base=True),
        "PyTorch, compiled, heap kept": Contestant("torch", "compiled", HEAP_KEPT),
        "ours": Contestant("ours", "adamw"),
        "ours, heap returned": Contestant("ours", "heap returned"),
        "ours, no C compiler": Contestant("ours", "adamw", {"SCAPE_NATIVE": "0"}),
    },
    "exchange": {
        "PyTorch DDP": Contestant("torch", "eager", is_base=True),
        "psum alone": Contestant("ours", "psum"),
        **{form: Contestant("ours", form) for form in ("adamw", "onebit", "scape d=0.1", "scape d=0.01")},
    },
    "compress": {
        "adamw": Contestant("ours", "adamw", is_base=True),
        "with compress": Contestant("ours", "compress"),
    },
    "whitening": {
        "onebit": Contestant("ours", "onebit", is_base=True),
        "whitened onebit": Contestant("ours", "whitened onebit"),
    },
    "pretrained": {
        "transformers": Contestant("torch", "eager", is_base=True),
        "transformers, heap kept": Contestant("torch", "eager", HEAP_KEPT),
        "ours": Contestant("ours", "adamw"),
    },
    "update": {
        "optax": Contestant("update", "optax", is_base=True),
        "optax, heap kept": Contestant("update", "optax", HEAP_KEPT),
        **{form: Contestant("update", form) for form in ("adamw", "adams", "onebit d=1", "onebit d=0.25")},
        **{
            form: Contestant("update", form) for form in ("scape d=0.1", "scape d=0.01", "scape d=0.1, alone")
        },
    },
    "swarm": {
        "plain TCP": Contestant("swarm", "tcp", is_base=True),
        "a member's transfer alone": Contestant("swarm", "transfer"),
        "a member": Contestant("swarm", "swarm"),
        "a member that trims its heap, as the trainer does": Contestant("swarm", "trimmed"),
    },
}
CASES: dict[str, dict[str, Any]] = {
    "step": {
        "3 M, 16 x 128 bytes": Task(4, 256, 257, length=128, batch=16),
        "5 M, 16 x 128 of 8192 tokens": Task(4, 256, 8192, length=128, batch=16),
        "11 M, 4 x 512 bytes": Task(6, 384, 257, length=512, batch=4),
    },
    "exchange": {
        "2 processes": Task(6, 384, 257, length=8, batch=1, processes=2, is_linear=True),
        "4 processes": Task(6, 384, 257, length=8, batch=1, processes=4, is_linear=True),
        "2, with the GPT on 8 tokens": Task(6, 384, 257, length=8, batch=1, processes=2),
    },
    "compress": {
        "11 M, 2 processes of 16 x 128 bytes": Task(
            6, 384, 257, length=128, batch=16, processes=2, period=REFRESH_EVERY
        )
    },
    "whitening": {"11 M, 16 x 128 bytes": Task(6, 384, 257, length=128, batch=16, period=EVERY)},
    "start": {name: name for name in ("demo", "scape-demo")},
    "pretrained": {
        "SmolLM2-135M, 2 x 256 tokens": Task(
            1, 64, 257, length=256, batch=2, pretrained="HuggingFaceTB/SmolLM2-135M"
        )
    },
    "update": {"25.5 M parameters": Task(1, 64, 257, length=1, batch=1)},  # of its own
    "swarm": {"35 M parameters": Task(11, 512, 257, length=16, batch=1, processes=2)},
    "hook": _hook.CASES,
}
_METHODS = {"compress": ("compress",), "hook": ("compress",), "whitening": ("whiten",)}
_PACKAGES = {
    "step": ("torch",),
    "pretrained": ("torch", "transformers"),
    "exchange": ("torch",),
    "hook": ("torch", "transformers", "accelerate"),
}


@contextlib.contextmanager
def running(arguments: list[str], environment: dict[str, str] | None, folder: Any = ROOT) -> Iterator[Any]:
    """A Python process on the CPU, with pipes; it is killed at the end."""
    inherited = {
        name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_", "PYTHONDONTWRITE"))
    }
    env = inherited | {"JAX_PLATFORMS": "cpu", "GLOO_SOCKET_IFNAME": "lo"} | (environment or {})
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(
        [sys.executable, "-u", *arguments], env=env, cwd=folder, text=True, **pipes
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(mark: str, process: Any) -> str:
    """The rest of the next line that contains `mark`."""
    lines = []
    for line in process.stdout:
        if mark in line:
            return line.split(mark)[1]
        lines.append(line)
    raise SystemExit(f"{' '.join(process.args)} ended early:\n{''.join(lines[-30:])}")


def take_turn(group: list[Any], task: Task) -> dict[str, float]:
    for process in group:
        print(task.period or 3, file=process.stdin, flush=True)
    first, *_ = [json.loads(read_until(MARK, process)) for process in group]
    return first | {"secs": first["mean" if task.period else "median"]}


def time_steps(task: Task, contestants: dict[str, Contestant], turns: int) -> dict[str, Any]:
    with contextlib.ExitStack() as stack:
        weights = f"{stack.enter_context(tempfile.TemporaryDirectory())}/weights.npz"
        if not task.pretrained:
            np.savez(weights, **dict(named_leaves(models.init_params(model_of(task)))))
        groups, losses = {}, {}
        for name, (side, form, environment, _) in contestants.items():
            own = dataclasses.asdict(task) | {"form": form, "weights": weights, "port": _free_port()}
            commands = [
                ["-m", f"scripts.bench._peers.{side}", json.dumps(own | {"rank": n})]
                for n in range(task.processes)
            ]
            groups[name] = [stack.enter_context(running(command, environment)) for command in commands]
            losses[name] = take_turn(groups[name], task)["loss"]
        has_torch = any(x.side == "torch" for x in contestants.values())
        if has_torch and task.processes == 1 and not np.ptp(list(losses.values())) < 1e-2:
            raise SystemExit(
                f"The contestants do not train the same model: after three steps they have the losses {losses}."
            )
        timed = [{name: take_turn(group, task) for name, group in groups.items()} for _ in range(turns)]
    secs = {name: np.array([turn[name]["secs"] for turn in timed]) for name in contestants}
    base = min((secs[name] for name in contestants if contestants[name].is_base), key=np.median)
    return {
        name: {
            "secs": spread(x),
            "ratio": spread(x / base),
            "loss": losses[name],
            "peak_bytes": timed[-1][name]["peak_bytes"],
        }
        for name, x in secs.items()
    }


def time_start(config: str, turns: int) -> dict[str, Any]:
    """The very first start also makes the token files and compiles the C kernels; a cold one only compiles its programs."""
    mark, train = "first step after", [str(ROOT / "scripts/pretrain.py"), "--config", config]
    imports = (
        f"import gc; gc.disable(); import flax.nnx, grain, optax, orbax.checkpoint, tyro; print({mark!r})"
    )
    starts = dict.fromkeys(("very first", "cold", "programs kept"), train)
    starts["imports of the dependencies alone"] = ["-c", imports]
    secs: dict[str, list[float]] = {name: [] for name in starts}
    for _ in range(-(-turns // 3)):
        with tempfile.TemporaryDirectory() as folder:
            for name, arguments in starts.items():
                programs = f"{folder}/{'first' if name == 'very first' else 'later'}"
                began = time.perf_counter()
                caches = {"XDG_CACHE_HOME": folder, "JAX_COMPILATION_CACHE_DIR": programs}
                with running(arguments, caches, folder) as process:
                    read_until(mark, process)
                    secs[name].append(time.perf_counter() - began)
    return {name: {"secs": spread(x)} for name, x in secs.items()}


def spread(values: Any) -> list[float]:
    return np.quantile(values, [0, 0.5, 1]).round(4).tolist()


def peers_table(cases: dict[str, Any]) -> str:
    """Shows for each case the ratio to PyTorch's time with the time and the memory of a process, or seconds alone."""

    def cell(figures: dict[str, Any]) -> str:
        if "ratio" not in figures:
            return "{1:.1f} s ({0:.1f} .. {2:.1f})".format(*figures["secs"])
        ratio = "{1:.2f} ({0:.2f} .. {2:.2f})".format(*figures["ratio"])
        return f"{ratio}, {1e3 * figures['secs'][1]:.0f} ms, {figures['peak_bytes'] / 1e9:.1f} GB"

    lines = [f"| | {' | '.join(cases)} |", "|---" * (1 + len(cases)) + "|"]
    for name in next(iter(cases.values())):
        lines.append(f"| {name} | {' | '.join(cell(case[name]) for case in cases.values())} |")
    return "\n".join(lines)


def main(settings: Settings) -> dict[str, Any]:
    names = [(part, name) for part in settings.parts for name in CASES[part]]
    if settings.parts == Settings.parts:  # --cases alone can also select a part that is not run by default
        unmatched = [word for word in settings.cases if all(word not in name for _, name in names)]
        names += [(part, x) for part in get_args(Part) for x in CASES[part] if any(w in x for w in unmatched)]
    chosen = [(part, name) for part, name in names if any(word in name for word in settings.cases or [""])]
    idle = [word for word in settings.cases if all(word not in name for _, name in names)]
    if idle or not chosen:
        raise SystemExit(
            f"--cases {idle} match no case. Give parts of these names: {[name for _, name in names]}."
        )
    if settings.turns < 1:
        raise SystemExit(f"turns must be at least 1, got {settings.turns}.")
    packages = ["jax", *{name for part, _ in chosen for name in _PACKAGES.get(part, ())}]
    if not all(map(importlib.util.find_spec, packages)):
        raise SystemExit("This comparison needs PyTorch. Run make ecosystem.")
    result = _json.loads(settings.out.read_text()) if settings.out and settings.out.exists() else {}
    result |= provenance("bench/peers") | {name: importlib.metadata.version(name) for name in packages}
    for part, name in chosen:
        print(f"{part}: {name} ...", flush=True)
        case, turns = CASES[part][name], settings.turns
        if part == "hook":
            figures = _hook.measure(case, turns)
        elif part == "start":
            figures = time_start(case, turns)
        else:
            figures = time_steps(case, CONTESTANTS[part], turns)
        result.setdefault(part, {})[name] = figures
        result.setdefault("code", {})[f"{part}: {name}"] = revisions.stamp(_METHODS.get(part, ()))
        print(figures if part == "hook" else peers_table({name: figures}), flush=True)
        if settings.out:
            save(settings.out, result, indent=1)
    return result


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
