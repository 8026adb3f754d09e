"""The study as tasks that train what they need, and as tables of the runs that there are."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from scripts.bench._lib.study import Missing, Row, Study, with_error
from scripts.bench._whitening import plan
from scripts.bench._whitening.outer import outer_step
from scripts.bench._whitening.plan import DENSE, METHODS, MUON, NAMES, SEEDS, WHITENED
from scripts.bench._whitening.point import TUNED_SIZE, Run


class Task(NamedTuple):
    """Runs that follow from each other, and so belong to one process.

    Attributes:
      part, method, size: what --parts, --methods and --sizes choose by.
      losses: trains the runs, or finds them, and returns the loss of each seed.
    """

    name: str
    part: str
    method: str
    size: float
    losses: Callable[[Study[Run]], np.ndarray]


def _of_seeds(study: Study[Run], run: Run, seeds: Sequence[int]) -> np.ndarray:
    """The first seed must be there. Of the others, those count that follow it without a gap."""
    losses = [study.result(replace(run, seed=seeds[0]))["loss"]]
    with contextlib.suppress(Missing):
        for seed in seeds[1:]:
            losses.append(study.result(replace(run, seed=seed))["loss"])
    return np.array(losses)


def _main(name: str, size: float, study: Study[Run]) -> np.ndarray:
    return _of_seeds(study, plan.lengthened(plan.tuned(study, name, size)), SEEDS[size])


def _short(
    name: str, change: Callable[[Run], Run], study: Study[Run], seeds: Sequence[int] = (0,)
) -> np.ndarray:
    return _of_seeds(study, change(plan.tuned(study, name, TUNED_SIZE)), seeds)


def _form(form: str) -> Callable[[Study[Run]], np.ndarray]:
    return functools.partial(_short, WHITENED, lambda run: replace(run, **plan.FORMS[form]), seeds=(0, 1))


def _payload(case: str, payload: str) -> Callable[[Study[Run]], np.ndarray]:
    run, seeds = plan.GOSSIP_CASES[case]
    return functools.partial(_of_seeds, run=replace(run, payload=payload), seeds=seeds)


def tasks() -> Iterator[Task]:
    """In the order in which they are wanted: the smallest size, then its limits, then the larger sizes."""
    for name in NAMES:
        yield Task(
            f"tuning {name}", "tuning", name, TUNED_SIZE, functools.partial(_short, name, lambda run: run)
        )
    for size in SEEDS:
        for name in NAMES:
            yield Task(f"{name} at {size:g} M", "table", name, size, functools.partial(_main, name, size))
        if size == TUNED_SIZE:
            yield from (Task(form, "forms", WHITENED, size, _form(form)) for form in plan.FORMS)
            for limit, change in plan.LIMITS.items():
                for name in (MUON, "onebit", WHITENED):
                    yield Task(
                        f"{name}, {limit}", "limits", name, size, functools.partial(_short, name, change)
                    )
            for case, payload in itertools.product(plan.GOSSIP_CASES, ("int4", "float32")):
                yield Task(f"{payload}, {case}", "payload", plan.IN_INT4, size, _payload(case, payload))
            for way, change in plan.LATE.items():
                yield Task(
                    f"late, {way}", "late", WHITENED, size, functools.partial(_short, WHITENED, change)
                )


def _cell(study: Study[Run], losses: Any, base: Any = None) -> str:
    """The loss, or how far it lies above another with the same seeds; nothing if a run is missing."""
    try:
        found = losses(study)
        if base is None:
            return with_error(found)
        other = base(study)
    except Missing:
        return ""
    seeds = min(len(found), len(other))
    return with_error(found[:seeds] - other[:seeds], "+")


def _tuned(study: Study[Run]) -> Iterator[tuple[str, dict[float, Run]]]:
    """Each method that is tuned, with its runs of the sizes at which it is."""
    for name in METHODS:
        runs = {}
        with contextlib.suppress(Missing):
            for size in SEEDS:
                study.result(run := plan.lengthened(plan.tuned(study, name, size)))
                runs[size] = run
        if runs:
            yield name, runs


def _share(sent: int, dense: int) -> str:
    return "1" if sent == dense else f"1/{dense / sent:.0f}"


def methods(study: Study[Run]) -> Iterator[Row]:
    """Dense AdamW's loss, and each method's minus that. Bytes are those of the largest size that all rows have."""
    found = dict(_tuned(study))
    if DENSE not in found:
        return
    largest = min(max(runs) for runs in found.values())
    for name, runs in found.items():
        dense, own = (study.result(of[largest]) for of in (found[DENSE], runs))
        shares = [_share(own[key], dense["bytes"]) for key in ("bytes", "mean_bytes")]
        row = dict(zip(("method", "bytes", "with the density warm-up"), (name, *shares), strict=True))
        for size in found[DENSE]:
            base = None if name == DENSE else functools.partial(_main, DENSE, size)
            row[f"{size:g} M"] = _cell(study, functools.partial(_main, name, size), base)
        yield row


def settings(study: Study[Run]) -> Iterator[Row]:
    for name, runs in _tuned(study):
        first = runs[TUNED_SIZE]
        others = (f"{x} {getattr(first, x):g}" for x in METHODS[name].ladders if x != "rate")
        rates = ", ".join(f"{run.rate:g}" for run in runs.values())
        yield {"method": name, "learning rate, by size": rates, "other settings": ", ".join(others)}


def rounds(study: Study[Run]) -> Iterator[Row]:
    """The best rounds for each budget, and their loss minus AdamW's in the runs that tune and in the longer ones."""
    for name in (plan.RETUNED, MUON, *plan.FOR_A_BUDGET):
        with contextlib.suppress(Missing):
            run, dense = (plan.tuned(study, x, TUNED_SIZE) for x in (name, DENSE))
            dtype, comma, codec = run.payload.partition(",")
            form = f"{run.graph}, `{dtype}`{comma}{codec}, H = {run.local_steps}"
            form += f", delay {run.delay}" * bool(run.delay)
            short = (functools.partial(_short, x, lambda run: run) for x in (name, DENSE))
            yield {
                "method": name.partition(" for ")[0],
                "bytes": _share(study.result(run)["bytes"], study.result(dense)["bytes"]),
                "rounds": form * bool(run.outer),
                "inner": f"{'whitened ' * run.whiten}{run.optimizer}, {run.rate:g}, {run.momentum or run.b1:g}",
                "outer": f"{run.outer_rate:g}, {run.outer_momentum:g}" * bool(run.outer),
                "short run": _cell(study, *short),
            } | {
                f"{size:g} M": _cell(study, *(functools.partial(_main, x, size) for x in (name, DENSE)))
                for size in list(SEEDS)[:2]
            }


def limits(study: Study[Run]) -> Iterator[Row]:
    for limit, change in plan.LIMITS.items():
        muon, *others = (functools.partial(_short, name, change) for name in (MUON, "onebit", WHITENED))
        cells = [_cell(study, muon), *(_cell(study, other, muon) for other in others)]
        if all(cells):
            yield dict(zip(("setting", "Muon's loss", "onebit", WHITENED), (limit, *cells), strict=True))


def forms(study: Study[Run]) -> Iterator[Row]:
    ours, *others = plan.FORMS
    for form in others:
        if gap := _cell(study, _form(form), _form(ours)):
            yield {"whitening with": form, "loss minus that of the library's form": gap}


def late(study: Study[Run]) -> Iterator[Row]:
    on_time = functools.partial(_short, WHITENED, lambda run: run)
    for way, change in plan.LATE.items():
        if gap := _cell(study, functools.partial(_short, WHITENED, change), on_time):
            yield {"updates one step late, with": way, "loss minus that of updates on time": gap}


def payload(study: Study[Run]) -> Iterator[Row]:
    for case in plan.GOSSIP_CASES:
        exact = _payload(case, "float32")
        if gap := _cell(study, _payload(case, "int4"), exact):
            yield {"setting": case, "loss in float32": _cell(study, exact), "`int4` minus float32": gap}


TABLES = {
    table.__name__: table for table in (methods, settings, rounds, limits, outer_step, forms, late, payload)
}
