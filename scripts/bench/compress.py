"""Puts `compress` before AdamW and Muon at the settings of their dense runs, beside other exchanges with the same bytes.

    python scripts/bench/compress.py --text data/ladder --out runs/compress

A command resumes where it was stopped. Several commands may fill one folder at once, one for each core or GPU.
"""

import dataclasses
import pathlib
from collections.abc import Iterator

from scape_gasloc.commands import _cli
from scripts.bench._lib.english import shrink_flags
from scripts.bench._lib.study import Study
from scripts.bench._lib.tables import Row, byte_share
from scripts.bench._lib.trainer import Command, open_study

_COMMON = (
    f"--config demo {shrink_flags(0.3, 32)} --model.tie_embeddings False --mesh.data 4 --run.steps 1000 "
    "--schedule.warmup_fraction 0.2 --schedule.end_learning_rate 0.001 --optimizer.b2 0.99 "
    "--optimizer.no_decay norm embed --eval.final_batches 64"
)
# The rates and b1 are tuned for the dense runs.
DENSE = {
    "AdamW": Command(f"{_COMMON} --optimizer.name adamw --optimizer.embedding_factor 5.7", 0.0113, b1=0.95),
    "Muon": Command(f"{_COMMON} --optimizer.name muon --optimizer.embedding_factor 4", 0.016),
}
EXCHANGES = {
    "`compress`": "--optimizer.bits 2",
    "`compress` with overlap": "--optimizer.bits 2 --optimizer.overlap True",
    "plain quantizer, 6 levels": "--optimizer.bits 2 --bench.rival quantizer",
    "PowerSGD": "--optimizer.bits 2 --bench.rival powersgd",
}


def table(study: Study[Command]) -> Iterator[Row]:
    """Yields the dense losses, and how far each exchange ends above them."""
    yield {"exchange": "float32", "bytes": "1"} | {name: study.cell(run) for name, run in DENSE.items()}
    for exchange, flags in EXCHANGES.items():
        runs = {name: dataclasses.replace(run, flags=f"{run.flags} {flags}") for name, run in DENSE.items()}
        sent = byte_share(study.result(runs["AdamW"])["bytes"], study.result(DENSE["AdamW"])["bytes"], 1)
        yield {"exchange": exchange, "bytes": sent} | {
            name: study.cell(runs[name], DENSE[name]) for name in DENSE
        }


@dataclasses.dataclass(frozen=True)
class Settings:
    """The study of compress."""

    out: pathlib.Path
    """Folder for the runs on one text, and for their table."""
    text: pathlib.Path | None = None
    """A folder that scape-gasloc prepare made. Without it only the table is written."""


def main(settings: Settings) -> None:
    study = open_study(settings.out / "runs.jsonl", settings.text)
    study.fill([table])
    study.write({"exchanges": table})


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
