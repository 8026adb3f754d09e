"""Estimates the time to the loss of a long dense run over very slow links, from few runs and measured step times."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._race import plan
from scripts.bench._race.contestants import ADAMS, CONTESTANTS, PEERS, STEADY, UNTUNED
from scripts.bench._race.report import variant
from scripts.bench._race.task import Run

PROBE_LINES = 20  # of the log, in a run that only measures a step's time
# The library's defaults, with the embedding's factor of the short race's dense run.
_DENSE = Run(ADAMS, "adams", steps=8010, rate=0.002, embedding_factor=8.0, b1=0.9, b2=0.95)
_RATES = (0.00141, 0.002, 0.00283)
# The best settings of the short race, for its 1,020 steps. Those of onebit are from docs/choosing.md.
_ROUNDS = Run("", b1=0.5, b2=0.999, weight_decay=0.025, outer_momentum=0.7)
_TORCHFT = replace(_ROUNDS, contestant="torchft's DiLoCo", rate=0.032, embedding_factor=32.0, outer_rate=1.0)
_GASLOC = replace(_ROUNDS, contestant="GASLoC, int4", rate=0.016, embedding_factor=16.0, outer_rate=0.7)
_ONEBIT = Run("onebit, sparse", "onebit", rate=0.008, embedding_factor=8.0, b1=0.975)
# Each variant's steps, which were chosen to end near the dense loss.
_LENGTHS: dict[Run, tuple[int, ...]] = {
    replace(_TORCHFT, local_steps=60): (6600,),
    replace(_TORCHFT, local_steps=120): (8040,),
    replace(_TORCHFT, local_steps=240): (11040,),
    replace(_TORCHFT, contestant="DiLoCo, int2", local_steps=60): (7200, 9000),
    replace(_GASLOC, local_steps=60): (9000,),
    _ONEBIT: (5010,),
}


def steps_to(goal: float, losses: Sequence[dict[int, float]]) -> list[float]:
    """Returns the steps that reach `goal` for each variant, given its final losses by the steps of its runs.

    The loss is taken as linear in the logarithm of the steps. A variant with one run gets the mean slope of the others.
    """
    slopes = [np.polyfit(np.log([*x]), [*x.values()], 1)[0] if len(x) > 1 else math.nan for x in losses]
    return [
        math.exp(np.log([*x]).mean() + (goal - np.mean([*x.values()])) / slope)
        for x, slope in zip(losses, np.nan_to_num(slopes, nan=np.nanmean(slopes)), strict=True)
    ]


def _secs(study: Study[Run], timed: Study[Run], mbit: float, run: Run, steps: float) -> float:
    """Returns the time of `steps`. What SCAPE's warm-up sends beyond steady steps counts at the link's rate."""
    warms_up = run.contestant == UNTUNED
    probe = replace(run, contestant=STEADY if warms_up else run.contestant, steps=PROBE_LINES * run.log_every)
    steady = timed.result(probe)
    # A clock has few lines, and compilation or a disturbance only ever adds time to one.
    step_secs = min(secs / taken for taken, secs in np.diff(steady["clock"], axis=0))
    extra_bytes = warms_up * run.steps * (study.result(run)["bytes"] - steady["bytes"])
    return steps * step_secs + 8e-6 * extra_bytes / mbit


def _has_run(study: Study[Run], run: Run) -> bool:
    """Returns whether a run is there or can be trained, so that a changed rule leaves the other rows standing."""
    try:
        study.result(run)
    except Missing:
        return False
    return True


def table(study: Study[Run], timed: Study[Run], mbit: float) -> Iterator[Row]:
    """Yields each variant's runs, and its steps and seconds to the loss of tuned dense AdamS.

    timed: the results of `Track.time` over links of `mbit` Mbit/s.
    """
    dense = study.tune(_DENSE, {"rate": _RATES})
    lengths = _LENGTHS | {replace(dense, contestant=UNTUNED, optimizer="scape"): (dense.steps,)}
    lengths = {run: steps for run, steps in lengths.items() if _has_run(study, plan.of_length(run, steps[0]))}
    field = [[plan.of_length(run, x) for x in steps] for run, steps in lengths.items()]
    steps = steps_to(study.loss(dense), [{x.steps: study.loss(x) for x in runs} for runs in field])
    secs = [_secs(study, timed, mbit, runs[0], x) for runs, x in zip(field, steps, strict=True)]
    rival = min(x for run, x in zip(lengths, secs, strict=True) if run.contestant in PEERS)
    for runs, needed, time in zip(field, steps, secs, strict=True):
        yield {
            "method": CONTESTANTS[runs[0].contestant].label + variant(runs[0]),
            "bytes": byte_share(study.result(runs[0])["bytes"], study.result(dense)["bytes"]),
            "loss gap after steps": ", ".join(f"{study.cell(x, dense, [0])} after {x.steps:,}" for x in runs),
            "steps to the loss": f"{round(needed, -2):,.0f}",
            f"seconds at {mbit:g} Mbit/s": f"{round(time, -1):,.0f}",
            "over torchft's best": f"{time / rival:.2f}",
        }
