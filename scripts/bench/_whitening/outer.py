"""What the trainer's outer step costs against the best one, by the length and number of the rounds."""

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from scape_gasloc.config._tuned_defaults import MOMENTA, momentum_for, rate_for
from scripts.bench._lib.english import on_grid
from scripts.bench._lib.study import Missing, Row, Study, climbed, rank
from scripts.bench._whitening.plan import LADDERS
from scripts.bench._whitening.point import SHORT, Run

# (local steps, steps)
LENGTHS = ((1, 300), (4, 300), (10, 300), (30, 300), (4, SHORT), (10, SHORT), (30, SHORT), (30, 3000))
_SHARES = (1, 1 / 3)  # of dense AdamW's best rates: a user may keep those, or be more careful
_OF_THE_LIBRARY = 0.9


def _dense(study: Study[Run], steps: int) -> Run:
    factor = (SHORT / steps) ** (1 / 3)
    start = Run(size=0.1, steps=steps, rate=on_grid(0.0113 * factor), embedding_rate=round(0.064 * factor, 3))
    return study.tuned(start, {"rate": LADDERS["rate"]})


def _compared(study: Study[Run], local_steps: int, steps: int, share: float) -> list[str]:
    """The best momentum, and how far the trainer's and the library's end above it."""
    dense = _dense(study, steps)
    rate, embedding_rate = (float(f"{share * x:.2g}") for x in (dense.rate, dense.embedding_rate))
    run = replace(dense, outer="gasloc", graph="random_pairs", payload="int8", local_steps=local_steps)
    run = replace(run, rate=rate, embedding_rate=embedding_rate)

    def loss(momentum: float) -> float:
        return rank(study.result(replace(run, outer_rate=rate_for(momentum), outer_momentum=momentum)))

    picked = momentum_for(local_steps, steps)
    best = climbed(picked, MOMENTA, loss)
    return [f"{best:g}", *(f"{loss(x) - loss(best):+.2f}" for x in (picked, _OF_THE_LIBRARY))]


def outer_step(study: Study[Run]) -> Iterator[Row]:
    """Each cell has a figure for each of `_SHARES`."""
    names = "best momentum", "loss with the pick", "loss with the library's default"
    for local_steps, steps in LENGTHS:
        with contextlib.suppress(Missing):
            cells = zip(*(_compared(study, local_steps, steps, share) for share in _SHARES), strict=True)
            picked = f"{momentum_for(local_steps, steps):g}"
            row = {"local steps": local_steps, "rounds": steps // local_steps, "picked momentum": picked}
            yield row | {name: " / ".join(cell) for name, cell in zip(names, cells, strict=True)}
