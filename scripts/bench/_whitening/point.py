"""All that tells the runs of the study on one text apart."""

import dataclasses
from typing import Literal

from scripts.bench._lib import revisions

ROUND = 30  # local steps between two exchanges, by default; every run takes its steps in such groups
STEPS = 2460  # of 2048 tokens: 5.04 M
SHORT = 1020  # steps of the runs that tune and look for limits
TUNED_SIZE = 0.3
PEERS = {"random_pairs": 1, "exponential": 1, "random_ring": 2}
# With the scales of blocks. low4 and low3 are those of modulo.py, if a sixteenth of the blocks has to come again.
PAYLOAD_BITS = {"bfloat16": 16.0, "low4": 4.6, "low3": 3.6} | {f"int{x}": x + 1 / 8 for x in (8, 4, 2, 1)}
PAYLOAD_BITS[revisions.PLAIN_INT4] = PAYLOAD_BITS["int4"]


@dataclasses.dataclass(frozen=True)
class Run:
    """A run. The defaults are dense AdamW, near the rates that the scaling study found.

    Attributes:
      optimizer: adamw, muon, onebit or scape; with `outer` the inner one.
      whiten: whether each worker whitens its gradients.
      outer: "" for an exchange in every step, gasloc, diloco or sparseloco.
      graph, payload, local_steps, delay: of the rounds. By default GASLoC has two random peers.
      density: of onebit, scape or sparseloco.
      nesterov: of Muon, and of the AdamW beside it.
      size: a key of `english.SHAPES`.
      batch: tokens in a step of all workers together.
      rate: the peak for the layers, after a warm-up over a fifth of the steps; a cosine leads to a tenth of it.
      embedding_rate: the embedding's own, which has no weight decay.
      head_factor: the head's rate over that of the layers.
      weight_decay: of the matrices, except for the embedding.
      b1: with Muon, of the parameters that take Adam.
      b2: of Adam, also beside Muon.
      momentum: Muon's, or that of onebit.
      unlike: each worker reads its own part of the text, in which the sources follow each other.
      tied, dtype: of the model.
      form: a key of `forms.FORMS`, which replaces the library's whitening.
      isotropic: the outer optimizer equalizes the singular values of the pseudo-gradient, as in IsoLoCo.
      staleness_power: of scape.
      whole: further parameters that are sent uncompressed.
      late: each update is applied one step later, as if its exchange overlapped the next step.
    """

    optimizer: str = "adamw"
    whiten: bool = False
    outer: str = ""
    density: float = 1.0
    nesterov: bool = True
    size: float = TUNED_SIZE
    steps: int = SHORT
    batch: int = 2048
    workers: int = 8
    rate: float = 0.008
    embedding_rate: float = 0.064
    head_factor: float = 1.0
    weight_decay: float = 0.1
    b1: float = 0.9
    momentum: float = 0.0
    outer_rate: float = 0.0
    outer_momentum: float = 0.0
    unlike: bool = False
    tied: bool = False
    dtype: Literal["float32", "bfloat16"] = "float32"
    seed: int = 0
    graph: str = ""
    payload: str = "float32"
    local_steps: int = ROUND
    delay: int = 0
    b2: float = 0.99
    form: str = ""
    isotropic: bool = False
    staleness_power: float = 0.0
    whole: str = ""
    late: bool = False

    def __post_init__(self) -> None:
        # Legacy journals store `whiten` as "", "yes" or the name of a form.
        whiten: object = self.whiten
        if isinstance(whiten, str):
            object.__setattr__(self, "form", "" if whiten == "yes" else whiten)
            object.__setattr__(self, "whiten", bool(whiten))

    def _methods(self) -> set[str]:
        methods = {self.optimizer, "whiten"} if self.whiten else {self.optimizer}
        payload = "float32" if self.payload.startswith("low") else self.payload  # the bench's own codecs
        return methods | revisions.of_rounds(self.outer, payload) if self.outer else methods


def in_whole_rounds(run: Run, steps: int) -> Run:
    """The run in the number of rounds that comes nearest to `steps`."""
    return dataclasses.replace(run, steps=run.local_steps * round(steps / run.local_steps))


# Those that a run's state holds, so that runs which differ only in them share a program.
NUMBERS = (
    "steps",
    "rate",
    "embedding_rate",
    "head_factor",
    "weight_decay",
    "b1",
    "b2",
    "momentum",
    "outer_rate",
    "outer_momentum",
)
