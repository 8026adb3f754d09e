"""Compares SCAPE's rule "compensated" with dense AdamS and with rivals, in runs of `llama500m` that take minutes.

The learning rate is tuned for dense AdamS, and SCAPE takes it unchanged. Each rival's is tuned for that rival.
"""

import contextlib
import dataclasses
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from scripts.bench._lib.english import on_grid, shrink_flags
from scripts.bench._lib.study import Missing, Study, Table
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._lib.trainer import Command

_STEPS = 8000
_LLAMA = f"--config llama500m {shrink_flags(0.3, 16)}"
_RATES = {"rate": tuple(on_grid(0.001 * 2 ** (i / 2)) for i in range(-4, 11))}
_DENSE = "--optimizer.name adams"
DENSITIES = {"0.1": 0.1, "1/128": 1 / 128}  # of our rule, by their labels
_SPARSE = DENSITIES["1/128"]
# Name -> configuration, flags, b1, and the rate at which tuning starts. The configuration of `onebit` also gives the
# embedding a higher rate. DiLoCo has the outer step that the trainer picks, and the b2 and decay of docs/gossip.md.
_RIVALS = {
    "AdamW": ("llama500m", "--optimizer.name adamw", 0.9, 0.00283),
    "whitened `onebit`, d = 0.25": (
        "llama500m-onebit",
        "--optimizer.name onebit --optimizer.density 0.25 --optimizer.whiten True",
        0.975,
        0.00283,
    ),
    "DiLoCo, `int4`, 8 local steps": (
        "llama500m",
        "--optimizer.name adamw --outer.name diloco --outer.payload_dtype int4 --outer.local_steps 8 --mesh.worker 8 "
        "--mesh.data 1 --outer.evaluate_workers False --optimizer.b2 0.999 --optimizer.weight_decay 0.01",
        0.9,
        0.00141,
    ),
}
_GPT = _LLAMA.replace("--model.n_kv_heads 5", "--model.preset gpt345m --model.max_length 64")
_TWICE_THE_BATCH = f"--config llama500m {shrink_flags(0.3, 32)}"


class _Setting(NamedTuple):
    flags: str
    workers: int
    first_rate: float  # at which tuning starts


_SETTINGS = {
    "twice the batch, 32 workers": _Setting(_TWICE_THE_BATCH, 32, 0.002),
    "twice the batch": _Setting(_TWICE_THE_BATCH, 8, 0.002),
    "1 M parameters": _Setting(f"--config llama500m {shrink_flags(1.0, 16)}", 8, 0.0005),
    "a GPT with a tied head": _Setting(_GPT, 8, 0.00141),
}


@dataclasses.dataclass(frozen=True)
class RuleRun(Command):
    """A run whose learning rate ends at a tenth of its peak."""

    def arguments(self) -> str:
        return f"{super().arguments()} --schedule.end_learning_rate {self.rate / 10:g}"

    def but(self, flags: str) -> RuleRun:
        """Returns this dense run with another method."""
        return replace(self, flags=self.flags.replace(_DENSE, flags))


def _scape(density: float, flags: str = "", rule: str = "compensated") -> str:
    return f"--optimizer.name scape --optimizer.rule {rule} --optimizer.density {density} {flags}".strip()


def _dense_run(steps: int, setting: str, rate: float) -> RuleRun:
    return RuleRun(f"{setting} --run.steps {steps} {_DENSE}", rate)


def _dense(
    study: Study[RuleRun], steps: int = _STEPS, setting: str = _LLAMA, rate: float = 0.00141
) -> RuleRun:
    """Returns dense AdamS at its best rate, by default with 0.3 M parameters and 1,024 tokens in a step."""
    return study.tune(_dense_run(steps, setting, rate), _RATES)


def _bytes(study: Study[RuleRun], run: RuleRun, dense: RuleRun) -> str:
    sent, dense_sent = (study.result(x)["bytes"] for x in (run, dense))
    return byte_share(sent, dense_sent, decimals=int(dense_sent < 10 * sent))


def _gap(study: Study[RuleRun], run: RuleRun, dense: RuleRun) -> str:
    """Formats the gap with the first seed alone."""
    return f"{study.loss(run) - study.loss(dense):+.3f}"


def methods(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields dense AdamS's loss and SCAPE's gaps over all seeds, and each rival's gap with the seed that tuned it."""
    dense = _dense(study)

    def row(name: str, run: RuleRun, loss: str) -> Row:
        cells = name, f"{run.rate:g}", _bytes(study, run, dense), loss
        return dict(zip(("method", "learning rate", "bytes", "validation loss"), cells, strict=True))

    yield row("dense AdamS", dense, study.cell(dense))
    for label, density in DENSITIES.items():
        run = dense.but(_scape(density))
        yield row(f"SCAPE, compensated, d = {label}", run, study.cell(run, dense))
    for name, (config, flags, b1, rate) in _RIVALS.items():
        start = RuleRun(dense.but(flags).flags.replace("llama500m", config), rate, b1)
        run = study.tune(start, _RATES)
        yield row(name, run, _gap(study, run, dense))


def options(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gap at density 1/128 with one option changed."""
    dense = _dense(study)
    warmups = {
        f"density warm-up of {x:,} steps": f"--optimizer.density_warmup_fraction {x / _STEPS:g}"
        for x in (400, 1600)
    }
    others = {"sharded": "--optimizer.sharded True", "float32 values": "--optimizer.payload_dtype float32"}
    for name, flags in ({"defaults": ""} | others | warmups).items():
        run = dense.but(_scape(_SPARSE, flags))
        yield {"option": name, "bytes": _bytes(study, run, dense), "gap": _gap(study, run, dense)}


def settings(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gap at density 1/128 with another model, more workers, or unlike workers."""

    def row(name: str, run: RuleRun, dense: RuleRun) -> Row:
        return {"setting": name, "learning rate": f"{dense.rate:g}", "gap": _gap(study, run, dense)}

    for name, (flags, workers, rate) in _SETTINGS.items():
        with contextlib.suppress(Missing):
            dense = _dense(study, setting=f"{flags} --mesh.data 1", rate=rate)  # the same loss, but sooner
            on_workers = _dense_run(_STEPS, f"{flags} --mesh.data {workers}", dense.rate)
            yield row(name, on_workers.but(_scape(_SPARSE)), dense)
    # The workers' mean gradient is still that of the whole text, so the best rate stays.
    dense = _dense_run(_STEPS, f"{_LLAMA} --bench.text_parts 8", _dense(study).rate)
    yield row("a kind of text for each worker", dense.but(_scape(_SPARSE)), dense)


def _dense_for(study: Study[RuleRun], steps: int) -> RuleRun:
    if steps == _STEPS:
        return _dense(study)
    # The learning rate warms up for as many steps as in the longer runs, or the dense run would be an easy rival.
    return _dense(study, steps, f"{_LLAMA} --schedule.warmup_fraction {0.02 * _STEPS / steps:.3g}")


def rules(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gaps of both rules by the length of the run, with the first seed."""
    for steps in (1000, 3000, _STEPS):
        dense, row = _dense_for(study, steps), {"steps": f"{steps:,}"}
        methods = {f"compensated, d = {label}": _scape(x) for label, x in DENSITIES.items()}
        methods |= {f"published, d = {x}": _scape(x, rule="paper") for x in (0.1, 0.01)}
        for name, flags in methods.items():
            run = dense.but(flags)
            row[name] = f"{_gap(study, run, dense)} ({_bytes(study, run, dense)})"
        yield row


TABLES: dict[str, Table] = {table.__name__: table for table in (methods, options, settings, rules)}
