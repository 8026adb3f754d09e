"""Measures the loss that the GASLoC paper's straggler costs, with the trainer's `gasloc134m` at a small size."""

from collections.abc import Iterator
from dataclasses import replace

from scripts.bench._lib import trainer
from scripts.bench._lib.study import Row, Study
from scripts.bench._lib.trainer import Command

# The topology, and the local steps that the paper gives the worker with a tenth of the bandwidth.
_CASES = {"1 peer": ("random_pairs", 15), "2 peers": ("random_ring", 1)}
_RATES = {"rate": (0.001, 0.002, 0.004, 0.008, 0.016, 0.032)}


def table(study: Study[Command]) -> Iterator[Row]:
    """Yields the loss with even steps, and how far it rises if one of the eight workers takes fewer."""
    common = (
        f"--config gasloc134m {trainer.shrunk(0.1, 32)} --outer.name gasloc --outer.evaluate_workers False"
    )
    pairs = study.tuned(Command(f"{common} --outer.topology random_pairs", rate=0.008), _RATES)
    for name, (topology, fewer) in _CASES.items():
        even = Command(f"{common} --outer.topology {topology}", pairs.rate)
        uneven = replace(even, flags=f"{even.flags} --outer.local_steps [{'30,' * 7}{fewer}]")
        yield {
            "GASLoC": name,
            "straggler's steps": fewer,
            "loss with even steps": f"{study.over_seeds(even).mean():.3f}",
            "with the straggler": study.gap(uneven, even),
        }
