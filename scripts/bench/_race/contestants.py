"""The contestants of the race, each as flags of the trainer. The rivals in PyTorch take their settings from these, too."""

import dataclasses
from typing import NamedTuple

from scripts.bench._lib import revisions
from scripts.bench._lib.english import SHAPES, shrink_flags

WORKERS, ROWS = 4, 8  # and sequences in a worker's step
RATES = [0.00025 * 2**i for i in range(9)]


class Contestant(NamedTuple):
    """A way to train.

    Attributes:
      flags: what a user gives, beside the model, the text and the learning rate.
      rate_of: the contestant whose learning rate it takes. Without one, its own rate is tuned.
      in_torch: the exchange of torch_worker.py that runs it, if our trainer does not.
    """

    flags: str
    rate_of: str = ""
    in_torch: str = ""


def _rounds(name: str, more: str = "") -> str:
    mesh = f"--mesh.data 1 --mesh.worker {WORKERS}"
    return f"{_ADAMW} {mesh} --outer.name {name} --outer.evaluate_workers False --outer.measure False {more}"


# docs/gossip.md advises these for rounds, and they lower the dense loss, too.
_ADAMW = "--optimizer.name adamw --optimizer.b2 0.999 --optimizer.weight_decay 0.01"
_SCAPE = "--optimizer.name scape --optimizer.rule compensated"
_INT4, _LONG = "--outer.payload_dtype int4", "--outer.local_steps 50"
DENSE, SCAPE, ONEBIT, GASLOC, DILOCO = "dense AdamW", "SCAPE", "`onebit`", "GASLoC", "our DiLoCo"
CONTESTANTS = {
    DENSE: Contestant(_ADAMW),
    "PyTorch's DDP, bfloat16": Contestant(_ADAMW, DENSE, "bfloat16"),
    "`compress`": Contestant(f"{_ADAMW} --optimizer.bits 2", DENSE),
    SCAPE: Contestant(_SCAPE),
    "SCAPE, density 1/128": Contestant(f"{_SCAPE} --optimizer.density {1 / 128}", SCAPE),
    ONEBIT: Contestant("--optimizer.name onebit --optimizer.whiten True"),
    GASLOC: Contestant(_rounds("gasloc")),
    "GASLoC, `int4`": Contestant(_rounds("gasloc", _INT4), GASLOC),
    DILOCO: Contestant(_rounds("diloco")),
    "our DiLoCo, `int4`": Contestant(_rounds("diloco", _INT4), DILOCO),
    "our DiLoCo, `int4`, rounds of 50": Contestant(_rounds("diloco", f"{_INT4} {_LONG}"), DILOCO),
    # torchft can send fewer than 16 bits only from GPUs.
    "torchft's DiLoCo, bfloat16": Contestant(_rounds("diloco"), DILOCO, "DiLoCo"),
    "torchft's DiLoCo, bfloat16, rounds of 50": Contestant(_rounds("diloco", _LONG), DILOCO, "DiLoCo"),
}


@dataclasses.dataclass(frozen=True)
class Run:
    """A contestant's run.

    Attributes:
      contestant: a key of `CONTESTANTS`.
      size: millions of parameters, a key of `english.SHAPES`.
      rate: the peak for the layers and the head, from which a cosine leads to a tenth.
      mbit: the speed of each worker's link, in a run that is only timed.
    """

    contestant: str
    size: float
    steps: int
    rate: float
    seed: int = 0
    mbit: float = 0

    def flags(self) -> str:
        """Returns the flags of `scape-gasloc train`, with the warm-up and the embedding's rate of docs/choosing.md."""
        width, _ = SHAPES[self.size]
        parts = (
            f"--config scape-demo {shrink_flags(self.size, WORKERS * ROWS)} --model.tie_embeddings False",
            f"--mesh.data {WORKERS} --run.steps {self.steps} --run.seed {self.seed}",
            f"--schedule.learning_rate {self.rate:g} --schedule.end_learning_rate {self.rate / 10:g}",
            f"--schedule.warmup_fraction {min(0.2, 200 / self.steps):g}",
            f"--optimizer.embedding_factor {width / 8:g} --optimizer.no_decay norm embed",
            CONTESTANTS[self.contestant].flags,
        )
        return " ".join(parts)

    def methods(self) -> set[str]:
        return set() if CONTESTANTS[self.contestant].in_torch else revisions.of_flags(self.flags())
