"""The tables of the study. With a study that trains, making a table trains its runs."""

import contextlib
from collections.abc import Collection, Iterator
from dataclasses import replace

from gasloc_jax._outer.defaults import MOMENTUM, rate_for
from scape_gasloc.config._tuned_defaults import MOMENTA, momentum_for
from scripts.bench._lib.english import on_grid
from scripts.bench._lib.english_run import SHORT, Run
from scripts.bench._lib.study import Missing, Study, climb
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._whitening import plan
from scripts.bench._whitening.plan import DENSE, MUON, NAMES, SEEDS, SMALL, WHITENED

# (workers, local steps, steps) of the runs that judge the outer step.
_ROUNDS = (
    *((8, 1, 300), (8, 4, 300), (8, 10, 300), (8, 30, 300)),
    *((8, 4, SHORT), (8, 10, SHORT), (8, 30, SHORT), (8, 30, 3000)),
    *((32, 4, SHORT), (32, 30, SHORT)),
)


def tuning(study: Study[Run], names: Collection[str] = NAMES) -> Iterator[Row]:
    for name in names:
        with contextlib.suppress(Missing):
            yield {"method": name, "run": plan.short_run(study, name)}


def _full_runs(study: Study[Run], name: str, sizes: Collection[float]) -> Row:
    """Returns for each size dense AdamW's loss, or another method's minus that."""
    cells = dict.fromkeys((f"{size:g} M" for size in sizes), "")
    for size in sizes:
        with contextlib.suppress(Missing):
            dense = None if name == DENSE else plan.full_run(study, DENSE, size)
            cells[f"{size:g} M"] = study.cell(plan.full_run(study, name, size), dense, SEEDS[size])
    return cells


def methods(
    study: Study[Run], names: Collection[str] = NAMES, sizes: Collection[float] = SEEDS
) -> Iterator[Row]:
    for name in (x for x in plan.METHODS if x in names):
        with contextlib.suppress(Missing):
            dense, own = (study.result(plan.full_run(study, x, SMALL)) for x in (DENSE, name))
            yield {
                "method": name,
                "bytes": byte_share(own["last_step_bytes"], dense["last_step_bytes"]),
                "with the density warm-up": byte_share(own["bytes"], dense["bytes"]),
            } | _full_runs(study, name, sizes)


def rounds(
    study: Study[Run], names: Collection[str] = NAMES, sizes: Collection[float] = SEEDS
) -> Iterator[Row]:
    """Yields the best rounds for each budget, and their loss minus AdamW's in the short runs and in the full ones."""
    for name in (x for x in (plan.RETUNED, MUON, *plan.FOR_A_BUDGET) if x in names):
        with contextlib.suppress(Missing):
            run, dense = (plan.short_run(study, x) for x in (name, DENSE))
            dtype, comma, codec = run.payload.partition(",")
            form = f"{run.graph}, `{dtype}`{comma}{codec}, H = {run.local_steps}"
            form += f", delay {run.delay}" * bool(run.delay)
            yield {
                "method": name.partition(" for ")[0],
                "bytes": byte_share(*(study.result(x)["bytes"] / x.steps for x in (run, dense))),
                "rounds": form * bool(run.outer),
                "inner": f"{'whitened ' * run.whiten}{run.optimizer}, {run.rate:g}, {run.momentum or run.b1:g}",
                "outer": f"{run.outer_rate:g}, {run.outer_momentum:g}" * bool(run.outer),
                "short run": study.cell(run, dense, seeds=[0]),
            } | _full_runs(study, name, [size for size in sizes if size <= plan.MIDDLE])


def limits(study: Study[Run]) -> Iterator[Row]:
    for setting, change in plan.LIMITS.items():
        muon, plain, whitened = (change(plan.short_run(study, x)) for x in (MUON, "onebit", WHITENED))
        gaps = {"onebit": study.cell(plain, muon, [0]), WHITENED: study.cell(whitened, muon, [0])}
        if all(gaps.values()):
            yield {"setting": setting, "Muon's loss": study.cell(muon, seeds=[0])} | gaps


def payload(study: Study[Run]) -> Iterator[Row]:
    for setting, (run, seeds) in plan.PAYLOAD_CASES.items():
        exact = replace(run, payload="float32")
        if gap := study.cell(replace(run, payload="int4"), exact, seeds):
            yield {
                "setting": setting,
                "loss in float32": study.cell(exact, None, seeds),
                "`int4` minus float32": gap,
            }


def outer_step(study: Study[Run]) -> Iterator[Row]:
    """Yields how far the library's default and the trainer's pick end above the best outer momentum."""
    for workers, local_steps, steps in _ROUNDS:
        with contextlib.suppress(Missing):
            row = {"workers": workers, "local steps": local_steps, "rounds": steps // local_steps}
            yield row | _judge_momentum(study, workers, local_steps, steps)


def _judge_momentum(study: Study[Run], workers: int, local_steps: int, steps: int) -> Row:
    factor = (SHORT / steps) ** (1 / 3)
    start = Run(size=0.1, steps=steps, rate=on_grid(0.0113 * factor), embedding_rate=round(0.064 * factor, 3))
    dense = study.tune(start, {"rate": plan.LADDERS["rate"]})
    run = replace(dense, outer="gasloc", graph="random_pairs", payload="int8", local_steps=local_steps)
    run = replace(run, rate=float(f"{dense.rate:.2g}"), workers=workers)

    def loss(momentum: float) -> float:
        return study.loss(replace(run, outer_rate=rate_for(momentum), outer_momentum=momentum))

    picked = momentum_for(local_steps, steps)
    best = min(climb(picked, MOMENTA, loss), MOMENTUM, key=loss)
    return {
        "best momentum": f"{best:g}",
        "the library's": f"{loss(MOMENTUM) - loss(best):+.3f}",
        "the trainer's": f"{loss(picked) - loss(best):+.3f} ({picked:g})",
    }


TABLES = {table.__name__: table for table in (methods, rounds, limits, outer_step, payload)}
