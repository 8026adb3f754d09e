"""`compress` before AdamW and Muon, at the settings of their dense runs, beside other exchanges with the same bytes.

    python scripts/bench/compress.py --text data/ladder --out runs/compress
    python scripts/bench/compress.py --text data/ladder --out runs/compress --parts sizes --sizes 0.3

A command resumes where it was stopped. Several commands may fill one folder at once, one for each core or GPU.
"""

import contextlib
import dataclasses
import functools
import pathlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Literal

from scape_gasloc.commands import _cli
from scripts.bench._lib.common import require_among
from scripts.bench._lib.english_run import Run
from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._lib.trainer import open_study

SEEDS = {0.3: (0, 1, 2), 1.0: (0, 1, 2), 3.0: (0,)}
# The dense runs by size, as whitening.py has tuned them.
_ADAMW, _MUON = Run("adamw", b1=0.95, workers=4), Run("muon", momentum=0.95, workers=4)
DENSE = {
    "AdamW": {
        x: replace(_ADAMW, size=x, rate=rate) for x, rate in {0.3: 0.0113, 1.0: 0.0113, 3.0: 0.00283}.items()
    },
    "Muon": {
        x: replace(_MUON, size=x, rate=rate) for x, rate in {0.3: 0.016, 1.0: 0.0113, 3.0: 0.008}.items()
    },
}
EXCHANGES = {
    "float32": "",
    "`compress`": "compress",
    "plain quantiser, 6 levels": "quantiser",
    "PowerSGD": "powersgd",
}
# AdamW's default b1, many workers and few steps. The embedding's rate grows with the cube root of the run's shortening.
_SENSITIVE = Run("adamw", b1=0.9, workers=16, batch=8192, steps=400, rate=0.0113, embedding_rate=0.0874)
OVERLAP = {f"{name}, {size:g} M": DENSE[name][size] for size in (0.3, 1.0) for name in DENSE}
OVERLAP["AdamW, `b1=0.9`, 16 workers"] = _SENSITIVE


def sizes_table(study: Study[Run], sizes: Sequence[float] = tuple(SEEDS)) -> Iterator[Row]:
    for optimizer, dense in DENSE.items():
        for name, exchange in EXCHANGES.items():
            cells, shares = {}, []
            for size in sizes:
                run = replace(dense[size], exchange=exchange)
                cells[f"{size:g} M"] = study.cell(run, dense[size] if exchange else None, SEEDS[size])
                with contextlib.suppress(Missing):
                    shares.append(
                        byte_share(study.result(run)["bytes"], study.result(dense[size])["bytes"], 1)
                    )
            if shares:
                sent = ", ".join(shares) if exchange else "1"
                yield {"optimizer": optimizer, "exchange": name, "bytes, by size": sent} | cells


def overlap_table(study: Study[Run], sizes: Sequence[float] = tuple(SEEDS)) -> Iterator[Row]:
    for name, dense in OVERLAP.items():
        run, seeds = replace(dense, exchange="compress"), SEEDS[0.3] if dense.size == 0.3 else (0,)
        if dense.size in sizes and (gap := study.cell(replace(run, overlap=True), dense, seeds)):
            yield {"setting": name, "`compress`": study.cell(run, dense, seeds), "with overlap": gap}


TABLES = {"sizes": sizes_table, "overlap": overlap_table}


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of compress."""

    out: pathlib.Path
    """Folder for the runs on one text, and for their tables."""
    text: pathlib.Path | None = None
    """A folder that scape-gasloc prepare made. Without it only the tables are written."""
    parts: tuple[Literal["sizes", "overlap"], ...] = ("sizes", "overlap")
    """The tables whose runs to train."""
    sizes: tuple[float, ...] = tuple(SEEDS)
    """Millions of parameters."""


def main(settings: Settings) -> None:
    require_among("sizes", settings.sizes, SEEDS)
    study = open_study(settings.out / "runs.jsonl", settings.text)
    study.fill([functools.partial(TABLES[name], sizes=settings.sizes) for name in settings.parts])
    study.write(TABLES)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
