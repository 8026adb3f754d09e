"""Measures what a checkpoint costs a run: the delay of a step, slower steps while it is written, and host memory.

    JAX_PLATFORMS=cpu python scripts/bench/checkpoint.py
    JAX_PLATFORMS=cpu python scripts/bench/checkpoint.py --config gasloc-demo --out docs/results/bench_checkpoint.json

Takes some steps of a preset on its own data, then saves, takes steps while the checkpoint is written, and repeats this. The
memory of a save is the peak of the process's resident pages (VmHWM) until it is written, above the peak of the steps before.
On CPU devices the first save makes the copy that later ones reuse, and opens orbax, so it is reported separately. The peak
also varies by tens of MB between steps without a save, so the median of the later saves counts. Linux only.
"""

import dataclasses
import pathlib
import statistics
import tempfile
import time
from typing import Any

import jax
from rich.table import Table

from scape_gasloc import config as configs
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.checkpoint._leaves import by_path
from scape_gasloc.commands import _cli
from scape_gasloc.report._terminal import console_on
from scape_gasloc.report.progress import amount
from scape_gasloc.train import State, build, save, start
from scape_gasloc.train.mesh import prepare_devices
from scripts.bench._lib.common import provenance
from scripts.bench._lib.common import save as save_result

_PROCESS = pathlib.Path("/proc/self")
_WARM_UP = 50  # steps after which the memory no longer grows by itself


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Cost of a checkpoint."""

    config: str = "scape-demo"
    """Preset of scripts/pretrain.py."""
    steps: int = 10
    """Number of steps or rounds before each save."""
    repeats: int = 15
    """Number of saves."""
    out: pathlib.Path | None = None
    """JSON file for the figures."""


def peak_bytes() -> int:
    """Peak of the resident memory since the last `reset_peak`."""
    lines = (_PROCESS / "status").read_text().splitlines()
    return int(next(line for line in lines if line.startswith("VmHWM")).split()[1]) * 1024


def reset_peak() -> None:
    (_PROCESS / "clear_refs").write_text("5")


class Timed:
    """A run that waits for each of its steps, to time them."""

    def __init__(self, config: configs.Config):
        self.setup = build(config)
        self.state: State = start(self.setup)
        self.step()  # compiled

    def step(self) -> float:
        """Seconds of one step or round."""
        state, method = self.state, self.state.method
        steps = method.steps_ahead(0)
        batch = method.read(state.loader, steps)
        began = time.perf_counter()
        state.params, state.opt_state, measured = method.advance(state.params, state.opt_state, batch, steps)
        jax.block_until_ready((state.params, state.opt_state, measured))
        state.step += steps
        return time.perf_counter() - began

    def save(self, checkpoints: Checkpoints) -> float:
        """Seconds until the run can continue."""
        began = time.perf_counter()
        save(self.setup, self.state, checkpoints)
        return time.perf_counter() - began

    @property
    def state_bytes(self) -> int:
        """Size of one copy of the state."""
        trees = self.state.params, self.state.opt_state
        return sum(x.nbytes for tree in trees for x in by_path(tree).values())


def main(settings: Settings) -> dict[str, Any]:
    if settings.steps < 1 or settings.repeats < 1:
        raise SystemExit(
            f"steps and repeats must be at least 1, got {settings.steps} and {settings.repeats}."
        )
    config = configs.preset(settings.config)
    prepare_devices(config.mesh.data, config.mesh.platform, islands=config.mesh.worker)
    print(f"compiling the step of {settings.config}, then {settings.repeats} saves ...", flush=True)
    plain, writing, delays, on_disk, growths = [], [], [], [], []
    with tempfile.TemporaryDirectory() as folder, Checkpoints(folder) as checkpoints:
        timed = Timed(config)
        for _ in range(_WARM_UP):
            timed.step()
        for _ in range(1 + settings.repeats):
            reset_peak()
            plain += [timed.step() for _ in range(settings.steps)]
            before = peak_bytes()
            reset_peak()
            delays.append(timed.save(checkpoints))
            began = time.perf_counter()
            while checkpoints.is_writing():
                writing.append(timed.step())
            checkpoints.wait()
            on_disk.append(time.perf_counter() - began)
            growths.append(peak_bytes() - before)
        timed.state.loader.close()
        first_delay, first_growth = delays.pop(0), growths.pop(0)
        state_bytes, unit = timed.state_bytes, timed.setup.unit
    step = statistics.median(plain)
    result = {
        **provenance("bench/checkpoint"),
        "config": settings.config,
        "unit": unit,
        "state_bytes": state_bytes,
        "step_secs": step,
        "first_held_up_secs": first_delay,
        "held_up_secs": statistics.median(delays),
        "held_up_secs_each": delays,
        "held_up_of_a_step": statistics.median(delays) / step,
        "step_secs_while_written": statistics.median(writing),
        "on_disk_after_secs": statistics.median(on_disk),
        "first_peak_growth_bytes": first_growth,
        "peak_growth_bytes": statistics.median(growths),
        "peak_growth_bytes_each": growths,
        "peak_growth_of_the_state": statistics.median(growths) / state_bytes,
    }
    table = Table("", "", title=f"A checkpoint of {settings.config}", show_header=False)
    table.add_row("state", amount(state_bytes))
    table.add_row(f"{unit}, median", f"{1e3 * step:.0f} ms")
    table.add_row(
        "delay by a save", f"{1e3 * result['held_up_secs']:.0f} ms, {result['held_up_of_a_step']:.1%}"
    )
    table.add_row(f"{unit} while it is written", f"{1e3 * result['step_secs_while_written']:.0f} ms")
    table.add_row("on disk after at most", f"{result['on_disk_after_secs']:.1f} s")
    table.add_row("delay by the first save", f"{1e3 * first_delay:.0f} ms")
    for which, growth in (("the first save", first_growth), ("later saves", result["peak_growth_bytes"])):
        table.add_row(f"peak memory of {which}", f"{amount(growth)}, {growth / state_bytes:.2f} of the state")
    console_on().print(table)
    if settings.out:
        save_result(settings.out, result, indent=1)
    return result


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
