"""The contestants of the race: how each exchanges, and which of its settings are tuned."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from scripts.bench._lib import revisions

DENSITY_WARMUP = 0.1  # of a run


class Contestant(NamedTuple):
    """A way to train.

    Attributes:
      label: its name in tables and legends.
      form: flags of our trainer, or else the name of an exchange of torch_worker.py.
      ladders: the settings that tuning moves in turn. Variants after the first start from it, and move only one.
      start: where tuning starts, as changes of the baseline's best run.
      variants: settings that trade bytes for steps, so that only a timing can choose.
    """

    label: str
    form: str
    ladders: tuple[str, ...] = ()
    start: Mapping[str, Any] = MappingProxyType({})
    variants: tuple[dict[str, Any], ...] = ({},)

    @property
    def is_torch(self) -> bool:
        return not self.form.startswith("--")

    def methods(self, optimizer: str) -> set[str]:
        """Returns those of our methods that it uses."""
        if self.is_torch:
            return {"compress"} if self.form == "compress" else set()
        return revisions.of_flags(f"--optimizer.name {optimizer} {self.form}")


def _in_rounds(label: str, form: str, *lengths: int) -> Contestant:
    """Its b2 and weight decay are from whitening.py's search for the best rounds."""
    start = {"outer_rate": 0.7, "outer_momentum": 0.7, "b1": 0.8, "b2": 0.999, "weight_decay": 0.025}
    ladders = ("outer_momentum", "outer_rate", "rate", "embedding_factor", "b1")
    return Contestant(label, form, ladders, start, tuple({"local_steps": x} for x in lengths))


_STEPS = "--mesh.data {workers}"
_ROUNDS = "--mesh.data 1 --mesh.worker {workers} --outer.evaluate_workers False"
BASELINE, BFLOAT16, COMPRESS = "DDP", "DDP, bfloat16", "compress"
PEERS = {
    BFLOAT16: Contestant("DDP in bfloat16", "bfloat16"),
    # At rank 64 it would compress no matrix of this model.
    "DDP, PowerSGD": Contestant(
        "DDP with PowerSGD", "PowerSGD", ("rate",), variants=tuple({"rank": x} for x in (8, 4, 16, 32))
    ),
    # Its delay is left out: torchft drops the steps that are taken meanwhile.
    "torchft's DiLoCo": _in_rounds("torchft's DiLoCo in bfloat16", "DiLoCo", 30, 10, 60),
}
CONTESTANTS = {
    BASELINE: Contestant("DDP", "float32", ("rate", "embedding_factor", "b1", "b2", "weight_decay")),
    **PEERS,
    "DDP, compress": Contestant("DDP with `compress`", "compress"),
    # It shows what our trainer takes without compression.
    "bfloat16": Contestant("our all-reduce in bfloat16", f"{_STEPS} --optimizer.payload_dtype bfloat16"),
    COMPRESS: Contestant("`compress`", f"{_STEPS} --optimizer.bits 2"),
    "GASLoC": _in_rounds(
        "GASLoC in `int8`",
        f"{_ROUNDS} --outer.name gasloc --outer.topology exponential --outer.payload_dtype int8",
        10,
        5,
        30,
    ),
    # torchft can send fewer than 16 bits only from GPUs.
    "DiLoCo": _in_rounds(
        "our DiLoCo in `int4`", f"{_ROUNDS} --outer.name diloco --outer.payload_dtype int4", 10, 5, 30
    ),
    # These two are optimizers themselves. They start from docs/choosing.md, and run for both goals.
    "onebit": Contestant(
        "whitened `onebit`",
        f"{_STEPS} --optimizer.whiten True --optimizer.linger 3",
        ("rate",),
        {"optimizer": "onebit", "rate": 0.00566, "embedding_factor": 8.0, "b1": 0.95},
    ),
    "SCAPE": Contestant(
        "whitened SCAPE",
        f"{_STEPS} --optimizer.whiten True --optimizer.rule paper --optimizer.density 0.1 "
        f"--optimizer.density_warmup_fraction {DENSITY_WARMUP}",
        ("rate",),
        {"optimizer": "scape", "rate": 0.0113, "embedding_factor": 8.0, "b1": 0.9},
    ),
}
DEFAULT_CONTESTANTS = tuple(CONTESTANTS)
OVERLAP, DOUBLED = "compress, overlap", "compress, twice the batch"
CONTESTANTS[OVERLAP] = Contestant(
    "`compress` with overlap", f"{CONTESTANTS[COMPRESS].form} --optimizer.overlap True"
)
CONTESTANTS[DOUBLED] = Contestant("`compress` with twice the batch", CONTESTANTS[COMPRESS].form, ("rate",))
# It takes the best settings in int8, untuned.
CONTESTANTS["GASLoC, int4"] = Contestant(
    "GASLoC in `int4`",
    CONTESTANTS["GASLoC"].form.replace("int8", "int4"),
    (),
    {**CONTESTANTS["GASLoC"].start, "outer_momentum": 0.8, "embedding_factor": 16.0, "b1": 0.5},
    ({"local_steps": 10}, {"local_steps": 15}),
)
CONTESTANTS["DiLoCo, plain rotation"] = CONTESTANTS["DiLoCo"]._replace(
    label="our DiLoCo in `int4`, plain rotation",
    form=f"{CONTESTANTS['DiLoCo'].form} --outer.random_signs False",
)
CHOICES = tuple(CONTESTANTS)
# The others stand only in the long race.
ADAMS, UNTUNED = "AdamS", "SCAPE, compensated"
CONTESTANTS[ADAMS] = Contestant("dense AdamS", _STEPS)
CONTESTANTS[UNTUNED] = Contestant(
    "untuned SCAPE", f"{_STEPS} --optimizer.rule compensated --optimizer.density {1 / 128}"
)
# It is only timed. Its warm-up ends with the first step of a run of `long.PROBE_LINES` lines.
STEADY = "SCAPE, compensated, steady"
CONTESTANTS[STEADY] = Contestant(
    "SCAPE after its warm-up", f"{CONTESTANTS[UNTUNED].form} --optimizer.density_warmup_fraction 0.002"
)
CONTESTANTS["DiLoCo, int2"] = CONTESTANTS["DiLoCo"]._replace(
    label="our DiLoCo in `int2`", form=CONTESTANTS["DiLoCo"].form.replace("int4", "int2")
)
CONTESTANTS["onebit, sparse"] = CONTESTANTS["onebit"]._replace(
    label="whitened `onebit` at density 0.25", form=f"{CONTESTANTS['onebit'].form} --optimizer.density 0.25"
)
