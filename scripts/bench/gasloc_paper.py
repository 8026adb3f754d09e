"""The tables of the GASLoC and SPICE papers in small, beside the published ones; docs/reproduce.md shows them.

    JAX_PLATFORMS=cpu python scripts/bench/gasloc_paper.py --out docs/results/gasloc_paper
    JAX_PLATFORMS=cpu python scripts/bench/gasloc_paper.py --tables every_step --steps 60 --seeds 0 --out runs/paper

A byte-level Llama takes the paper's 43 rounds of 30 steps, with its inner AdamW and a global batch that all workers share.
Each method is tuned with the first seed: inner rate, outer momentum and outer rate move in turn until neither neighbour on
their ladder is better. Every run is a line of runs.jsonl and is not repeated; tables.json has the rows of the tables.
"""

import dataclasses
import functools
import pathlib
from collections.abc import Iterator
from dataclasses import replace

from scape_gasloc.commands import _cli
from scripts.bench._gossip_run import Run, train
from scripts.bench._lib import trainer
from scripts.bench._lib.folder import bind_to_text
from scripts.bench._lib.study import Row, Study, write_table
from scripts.bench._papers import uneven

RATE: Row = {"rate": (0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128)}
MOMENTUM: Row = {"momentum": (0.0, 0.2, 0.4, 0.6, 0.7, 0.8, 0.9)}
ALL = RATE | MOMENTUM | {"outer_rate": (0.4, 0.6, 0.8, 1.0, 1.2)}
WORKERS = (8, 16, 32)
PLAIN: Row = {"outer_rate": 1.0, "momentum": 0.0}
SPARSE: Row = {"graph": 8, "density": 0.04}  # a quarter of the bytes of two dense peers

# Where each method's tuning starts, and its published losses at 134M (arXiv 2606.11081, Table 1).
ADAMW = 3.18
IN_ROUNDS: dict[str, tuple[Row, tuple[float, ...]]] = {
    "DiLoCo = GASLoC, complete": ({}, (3.30, 3.40, 3.53)),
    "GASLoC, 2 peers": ({"graph": "random_ring"}, (3.32, 3.45, 3.62)),
    "GASLoC, 1 peer": ({"graph": "random_pairs"}, (3.34, 3.49, 3.66)),
    "GASLoC, fixed ring": ({"graph": "ring"}, (3.32, 3.45, 3.81)),
    "Local-DAdam, 2 peers": ({"graph": "random_ring", "method": "local_dadam", **PLAIN}, (3.48, 3.66, 3.86)),
    "Local-DAdam, 1 peer": ({"graph": "random_pairs", "method": "local_dadam", **PLAIN}, (3.51, 3.66, 3.88)),
}
EVERY_STEP: dict[str, tuple[Row, float]] = {
    "GASLoC, 2 peers": ({"graph": "random_ring", "momentum": 0.2}, 3.19),
    "GASLoC, 1 peer": ({"graph": "random_pairs", "momentum": 0.0}, 3.20),
    "DAdam, 2 peers": ({"graph": "random_ring", "method": "local_dadam", **PLAIN}, 3.25),
    "DAdam, 1 peer": ({"graph": "random_pairs", "method": "local_dadam", **PLAIN}, 3.25),
}


def adamw(study: Study[Run], base: Run) -> Run:
    """An all-reduce in every step, which is one worker with the whole batch."""
    return study.tuned(replace(base, workers=1, **PLAIN), RATE)


def in_rounds(study: Study[Run], base: Run, name: str, workers: int) -> Run:
    """A method's best run at H = 30. More workers start from the settings of half as many, and keep the outer rate."""
    if workers > base.workers:
        start = replace(in_rounds(study, base, name, workers // 2), workers=workers)
        return study.tuned(start, RATE | MOMENTUM if start.method == "gasloc" else RATE)
    return study.tuned(replace(study.tuned(base, ALL), **IN_ROUNDS[name][0]), ALL)


def in_every_step(study: Study[Run], base: Run, name: str) -> Run:
    """A method's best run at H = 1."""
    return study.tuned(replace(base, local_steps=1, **EVERY_STEP[name][0]), ALL if "GASLoC" in name else RATE)


def rates(run: Run) -> str:
    return f"{run.rate:g}; {run.outer_rate:g}, {run.momentum:g}"


def rounds(study: Study[Run], base: Run) -> Iterator[Row]:
    """Table 1b."""
    for column, workers in enumerate(WORKERS):
        methods = {
            name: (in_rounds(study, base, name, workers), of[1][column]) for name, of in IN_ROUNDS.items()
        }
        diloco, their_diloco = next(iter(methods.values()))
        for name, (run, theirs) in ({"AdamW": (adamw(study, base), ADAMW)} | methods).items():
            yield {
                "workers": workers,
                "method": name,
                "rates": rates(run),
                "loss": f"{study.over_seeds(run).mean():.3f}",
                "to DiLoCo": study.gap(run, diloco),
                "paper: to DiLoCo": "" if run == diloco else f"{theirs - their_diloco:+.2f}",
                "paper: loss": f"{theirs:.2f}",
            }


def every_step(study: Study[Run], base: Run) -> Iterator[Row]:
    """Table 1a, for 8 workers."""
    for name, (_, theirs) in EVERY_STEP.items():
        run = in_every_step(study, base, name)
        yield {
            "method": name,
            "rates": rates(run),
            "loss": f"{study.over_seeds(run).mean():.3f}",
            "to AdamW": study.gap(run, adamw(study, base)),
            "paper: to AdamW": f"{theirs - ADAMW:+.2f}",
            "paper: loss": f"{theirs:.2f}",
        }


def pull(study: Study[Run], base: Run) -> Iterator[Row]:
    """Local-DAdam with one peer and the first seed, from GASLoC's inner rate and the whole pull to its best settings."""
    name = "Local-DAdam, 1 peer"
    best, diloco = (in_rounds(study, base, method, 8) for method in (name, next(iter(IN_ROUNDS))))
    of_gasloc = in_rounds(study, base, "GASLoC, 1 peer", 8).rate
    for run in (replace(best, rate=of_gasloc, **PLAIN), replace(best, **PLAIN), best):
        yield {
            "rates": rates(run),
            "to DiLoCo": f"{study.result(run)['loss'] - study.result(diloco)['loss']:+.3f}",
        }


def _larger_batch(study: Study[Run], base: Run) -> Iterator[Row]:
    """GASLoC's lead over Local-DAdam with one peer and the first seed. A larger batch has its inner rates tuned again."""
    pair = [in_rounds(study, base, f"{name}, 1 peer", 8) for name in ("GASLoC", "Local-DAdam")]
    for factor in (1, 8):
        pair = [study.tuned(replace(run, batch=factor * base.batch), RATE) for run in pair]
        gasloc, dadam = (study.result(run)["loss"] for run in pair)
        yield {
            "tokens per worker and step": factor * base.batch * base.length // 8,
            "GASLoC": f"{gasloc:.3f} ({rates(pair[0])})",
            "Local-DAdam": f"{dadam - gasloc:+.3f} ({rates(pair[1])})",
        }


def one_setting(study: Study[Run], base: Run) -> Iterator[Row]:
    """The graphs of 8 workers with the same rates."""
    for name, (changes, _) in list(IN_ROUNDS.items())[:4]:
        run = replace(base, **changes)
        yield {
            "method": name,
            "loss of each seed": ", ".join(f"{loss:.3f}" for loss in study.over_seeds(run)),
            "to DiLoCo": study.gap(run, base),
        }


def own_adam(study: Study[Run], base: Run) -> Iterator[Row]:
    """What the gap at H = 1 is made of. The changes of both sides have the first seed."""
    gossip, dense = in_every_step(study, base, "GASLoC, 2 peers"), adamw(study, base)
    yield {"run": "2 peers", "to AdamW": study.gap(gossip, dense)}
    yield {"run": "complete graph", "to AdamW": study.gap(replace(gossip, graph="complete"), dense)}
    changes: dict[str, Row] = {"b2 = 0.99": {"b2": 0.99}, "4 times the batch": {"batch": 4 * base.batch}}
    for name, change in changes.items():
        ours, theirs = (study.result(replace(run, **change))["loss"] for run in (gossip, dense))
        yield {"run": f"2 peers, {name} on both sides, one seed", "to AdamW": f"{ours - theirs:+.3f}"}


def ratio(study: Study[Run], base: Run) -> Iterator[Row]:
    """Outer settings for two peers of 8 workers, at one inner rate and with the first seed."""
    for rate, momentum in ((0.8, 0.2), (0.8, 0.7), (0.7, 0.9)):
        run = replace(base, graph="random_ring", outer_rate=rate, momentum=momentum, seed=study.seeds[0])
        yield {"outer rate, momentum": f"{rate}, {momentum}", "ratio": f"{rate / (1 - momentum):.1f}"} | {
            f"H = {h}": f"{study.result(replace(run, local_steps=h))['loss']:.3f}" for h in (1, 30)
        }


def spice(study: Study[Run], base: Run) -> Iterator[Row]:
    """SPICE beside dense gossip of 32 workers at H = 1, each at its best inner rate."""
    of_bytes = _of_32_workers(study, base)
    for name, vocabulary in {"257 bytes": base.vocabulary, "32 ids, all in use": 32}.items():
        start = replace(of_bytes, vocabulary=vocabulary)
        dense = study.tuned(start, RATE)
        sparse = study.tuned(replace(start, **SPARSE, rate=0.008), RATE)
        of_dense, of_spice = study.result(dense), study.result(sparse)
        yield {
            "vocabulary": name,
            "dense, 2 peers": f"{study.over_seeds(dense).mean():.3f} ({dense.rate:g})",
            "SPICE": f"{study.gap(sparse, dense)} ({sparse.rate:g})",
            "its bytes": f"{of_spice['bytes'] / of_dense['bytes']:.2f}",
            "dense in int8": study.gap(replace(dense, dtype="int8"), dense) if start == of_bytes else "",
        }


def spice_trials(study: Study[Run], base: Run) -> Iterator[Row]:
    """Other ways to a quarter of the bytes, and controls, with the first seed."""
    dense = _of_32_workers(study, base)
    sparse = replace(dense, **SPARSE)
    cases: dict[str, tuple[Row, Row]] = {
        "none": ({}, {}),
        "chunks of 128 entries: 4 tokens each, the paper has 5": ({}, {"chunk": 128}),
        "96 ids; SPICE at 0.008": ({"vocabulary": 96}, {"rate": 0.008}),
        "untied head; SPICE at 0.008": ({"tied_head": False}, {"rate": 0.008}),
        "8 times the batch; 4 peers, density 0.08": (
            {"batch": 8 * base.batch},
            {"graph": 4, "density": 0.08},
        ),
        "2 peers, density 0.16": ({}, {"graph": 2, "density": 0.16}),
        "no residual": ({}, {"decay": 0.0}),
        "an all-reduce keeps the workers' mean": ({}, {"keep_mean": True}),
        "int8 values, 30 peers, density 0.024, at 0.008": (
            {},
            {"graph": 30, "density": 0.024, "dtype": "int8", "rate": 0.008},
        ),
        "dense int8 to 2 peers in place of SPICE": (
            {},
            {"graph": dense.graph, "density": 1.0, "dtype": "int8"},
        ),
    }
    for name, (of_both, own) in cases.items():
        of_dense, of_spice = (
            study.result(replace(dense, **of_both)),
            study.result(replace(sparse, **of_both | own)),
        )
        yield {
            "change": name,
            "dense, 2 peers": f"{of_dense['loss']:.3f}",
            "SPICE": f"{of_spice['loss'] - of_dense['loss']:+.3f}",
            "its bytes": f"{of_spice['bytes'] / of_dense['bytes']:.2f}",
            "its disagreement": f"{of_spice['distance'] / of_dense['distance']:.1f} times",
        }


def b2(study: Study[Run], base: Run) -> Iterator[Row]:
    """The inner b2 of arXiv 2610.19064 for 32 workers, with the first seed."""
    diloco = in_rounds(study, base, next(iter(IN_ROUNDS)), 32)
    for name, run in {
        "DiLoCo, H = 30": diloco,
        "GASLoC, 2 peers, H = 1": _of_32_workers(study, base),
    }.items():
        yield {"method": name} | {
            f"b2 = {b}": f"{study.result(replace(run, b2=b))['loss']:.3f}" for b in (0.95, 0.987)
        }


def _of_32_workers(study: Study[Run], base: Run) -> Run:
    return replace(
        base,
        graph="random_ring",
        workers=32,
        local_steps=1,
        outer_rate=0.9,
        momentum=0.2,
        seed=study.seeds[0],
    )


TABLES = {
    table.__name__: table
    for table in (rounds, one_setting, pull, every_step, own_adam, ratio, spice, spice_trials, b2)
} | {"batch": _larger_batch}


@dataclasses.dataclass(frozen=True)
class Settings:
    """The papers' tables in small."""

    out: pathlib.Path
    """Folder for runs.jsonl and tables.json."""
    tables: tuple[str, ...] = tuple(TABLES)
    """Tables to make."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Seeds of parameters, data and graphs; the first one tunes."""
    steps: int = Run.steps
    """Inner steps, a multiple of 30."""
    batch: int = Run.batch
    """Sequences in a step of all workers together, a multiple of 32."""
    length: int = Run.length
    """Bytes of a sequence, at most 2048."""
    width: int = Run.width
    """Width of the two layers, a multiple of 32."""
    text: pathlib.Path | None = None
    """A prepared text with 1,024 token ids. With it, the trainer's runs with a straggler replace the other tables."""


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes the tables."""
    if settings.text:
        bind_to_text(settings.out, settings.text)
        on_text = functools.partial(trainer.train, arguments=["--data.source", str(settings.text)])
        study = Study(settings.out / "uneven.jsonl", on_text, settings.seeds)
        write_table(settings.out, "uneven", list(uneven.table(study)))
        return
    for name, multiple in {"steps": 30, "batch": 32, "width": 32}.items():
        if (value := getattr(settings, name)) < 1 or value % multiple:
            raise ValueError(f"{name} must be a positive multiple of {multiple}, got {value}.")
    base = Run(steps=settings.steps, batch=settings.batch, length=settings.length, width=settings.width)
    Study(settings.out / "runs.jsonl", train, settings.seeds).write(TABLES, settings.tables, base)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
