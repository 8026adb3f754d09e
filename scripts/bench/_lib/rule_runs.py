"""Compares both rules of SCAPE with dense AdamS, in runs of `llama500m` that take minutes.

Dense AdamS gets the best of three learning rates, and SCAPE has the middle one.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from dataclasses import replace

from scripts.bench._lib.english import on_grid, shrink_flags
from scripts.bench._lib.study import Study, Table
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._lib.trainer import Command

_STEPS = 8000
_LLAMA = f"--config llama500m {shrink_flags(0.3, 16)}"
_RATE, _DENSE_RATES = 0.00141, (0.001, 0.00141, 0.002)
_DENSE = "--optimizer.name adams"
DENSITIES = {"0.1": 0.1, "1/128": 1 / 128}  # of our rule, by their labels
_SPARSE = DENSITIES["1/128"]
_TWICE_THE_BATCH = f"--config llama500m {shrink_flags(0.3, 32)}"
_CHANGES = {
    "none": "",
    "no look-ahead": "--bench.without look-ahead",
    "no agreement": "--bench.without agreement",
    "a density warm-up of 80 steps": "--optimizer.density_warmup_fraction 0.0267",
}


@dataclasses.dataclass(frozen=True)
class RuleRun(Command):
    """A run whose learning rate ends at a tenth of its peak."""

    def arguments(self) -> str:
        return f"{super().arguments()} --schedule.end_learning_rate {self.rate / 10:g}"

    def but(self, flags: str, rate: float = _RATE) -> RuleRun:
        """Returns this dense run with another method, at that method's rate."""
        return replace(self, flags=self.flags.replace(_DENSE, flags), rate=rate)


def _scape(density: float, flags: str = "", rule: str = "compensated") -> str:
    return f"--optimizer.name scape --optimizer.rule {rule} --optimizer.density {density} {flags}".strip()


def _dense_run(steps: int, setting: str, rate: float) -> RuleRun:
    return RuleRun(f"{setting} --run.steps {steps} {_DENSE}", rate)


def _bytes(study: Study[RuleRun], run: RuleRun, dense: RuleRun, dense_factor: float = 1.0) -> str:
    sent, dense_sent = study.result(run)["bytes"], dense_factor * study.result(dense)["bytes"]
    return byte_share(sent, dense_sent, decimals=int(dense_sent < 10 * sent))


def _gap(study: Study[RuleRun], run: RuleRun, dense: RuleRun) -> str:
    """Formats the gap with the first seed alone."""
    return f"{study.loss(run) - study.loss(dense):+.3f}"


def _tuned_dense(study: Study[RuleRun], steps: int = _STEPS) -> RuleRun:
    """Returns dense AdamS at its best rate, with 0.3 M parameters and 1,024 tokens in a step."""
    # The learning rate warms up for as many steps as in the longest run, or the dense run would be an easy rival.
    warmup = "" if steps == _STEPS else f" --schedule.warmup_fraction {0.02 * _STEPS / steps:.3g}"
    return min((_dense_run(steps, _LLAMA + warmup, rate) for rate in _DENSE_RATES), key=study.loss)


def rules(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gaps of both rules by the length of the run, with the first seed."""
    for steps in (1000, 3000, _STEPS):
        dense, row = _tuned_dense(study, steps), {"steps": f"{steps:,}"}
        methods = {f"compensated, d = {label}": _scape(x) for label, x in DENSITIES.items()}
        published = {f"published, d = {x}": _scape(x, rule="paper") for x in (0.1, 0.01)}
        row |= dict.fromkeys(methods | published, "")
        if steps < _STEPS:  # The published rule's long runs are those of scape_paper.py.
            methods |= published
        for name, flags in methods.items():
            run = dense.but(flags)
            row[name] = f"{_gap(study, run, dense)} ({_bytes(study, run, dense)})"
        yield row


def changes(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gap at density 1/128 over all seeds, with a part of the rule changed or with more workers."""
    dense = _tuned_dense(study, 3000)
    for name, flags in _CHANGES.items():
        run = dense.but(_scape(_SPARSE, flags))
        sent = _bytes(study, run, dense)
        yield {"change": name, "steps": "3,000", "bytes": sent, "gap": study.cell(run, dense)}

    yield from _at_twice_the_batch(study)


def _at_twice_the_batch(study: Study[RuleRun]) -> Iterator[Row]:
    """Yields the gap with 32 workers, and with the first seed what the workers and the learning rate add to it."""
    one_worker = f"{_TWICE_THE_BATCH} --mesh.data 1"  # which has the same loss, but sooner
    dense = _dense_run(_STEPS, one_worker, 0.002)

    def row(name: str, workers: int, rate: float, gap: Callable[[RuleRun, RuleRun], str]) -> Row:
        run = _dense_run(_STEPS, f"{_TWICE_THE_BATCH} --mesh.data {workers}", rate).but(_scape(_SPARSE), rate)
        over_eight = (1 - 1 / workers) / (1 - 1 / 8)  # a dense ring's bytes
        sent = _bytes(study, run, _tuned_dense(study), over_eight)
        return {"change": name, "steps": f"{_STEPS:,}", "bytes": sent, "gap": gap(run, dense)}

    first_seed = functools.partial(_gap, study)
    yield row("twice the batch", 8, dense.rate, first_seed)
    yield row("twice the batch, 32 workers", 32, dense.rate, study.cell)
    yield row("the same at 0.7 times the rate", 32, on_grid(0.7 * dense.rate), first_seed)


TABLES: dict[str, Table] = {table.__name__: table for table in (rules, changes)}
