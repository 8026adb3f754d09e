"""A run of the studies of `compress` and of whitening, as flags of the trainer."""

import dataclasses

from scripts.bench._lib.english import LENGTH, shrink_flags
from scripts.bench._lib.revisions import PLAIN_INT4
from scripts.bench._lib.trainer import TrainerRun

SHORT = 1020  # steps of the runs that tune and look for limits
_COMMON = (
    "--config demo --optimizer.no_decay norm embed --schedule.warmup_fraction 0.2 --eval.batch_size 32 "
    "--eval.final_batches 64"
)
# Blocks are shorter than usual, since the smallest parameters would travel whole.
_SPARSE = "--optimizer.density {density} --optimizer.block_size 1024 --optimizer.density_warmup_fraction 0.1"
_OPTIMIZERS = {
    "adamw": "--optimizer.b2 {b2}",
    "muon": "--optimizer.b2 {b2} --bench.momentum {momentum}",
    "onebit": _SPARSE + " --optimizer.b2 {b2} --bench.momentum {momentum} --optimizer.linger 3",
    "scape": _SPARSE + " --optimizer.rule paper",
}
_ROUNDS = (
    "--mesh.data 1 --mesh.worker {workers} --outer.name {outer} --outer.topology {graph} --outer.delay {delay} "
    "--outer.local_steps {local_steps} --outer.learning_rate {outer_rate} --outer.momentum {outer_momentum} "
    "--outer.payload_dtype {payload} --outer.evaluate_workers False"
)
_EXCHANGES = {
    "": "",
    "compress": "--optimizer.bits 2",
    "powersgd": "--optimizer.bits 2 --bench.rival powersgd",
    "quantiser": "--optimizer.bits 2 --bench.rival quantiser",
}


@dataclasses.dataclass(frozen=True)
class Run(TrainerRun):
    """The defaults are dense AdamW, near its best rates."""

    optimizer: str = "adamw"  # in rounds, the inner one
    whiten: bool = False
    density: float = 1.0
    exchange: str = ""  # in place of the dense all-reduce
    overlap: bool = False
    size: float = 0.3  # millions of parameters
    tied: bool = False
    steps: int = SHORT
    batch: int = 2048  # tokens in a step of all workers together
    workers: int = 8
    unlike: bool = False  # whether each worker reads another kind of text
    rate: float = 0.008  # the peak, from which a cosine leads to a tenth
    embedding_rate: float = 0.064
    weight_decay: float = 0.1
    b1: float = 0.9  # beside Muon, of the parameters that take Adam
    b2: float = 0.99
    momentum: float = 0.0  # of Muon or onebit
    outer: str = ""  # gasloc or diloco
    graph: str = ""
    payload: str = "float32"
    local_steps: int = 1
    delay: int = 0
    outer_rate: float = 0.0
    outer_momentum: float = 0.0
    seed: int = 0

    def arguments(self) -> str:
        fields = dataclasses.asdict(self)
        if self.payload == PLAIN_INT4:
            fields["payload"] = "int4 --outer.random_signs False"
        parts = (
            _COMMON,
            shrink_flags(self.size, self.batch // LENGTH),
            "--model.tie_embeddings {tied} --run.steps {steps} --run.seed {seed}",
            f"--schedule.learning_rate {self.rate} --schedule.end_learning_rate {self.rate / 10:g}",
            f"--optimizer.embedding_factor {self.embedding_rate / self.rate:g}",
            "--optimizer.name {optimizer} --optimizer.whiten {whiten} --optimizer.overlap {overlap}",
            "--optimizer.b1 {b1} --optimizer.weight_decay {weight_decay}",
            _OPTIMIZERS[self.optimizer],
            _EXCHANGES[self.exchange],
            _ROUNDS if self.outer else "--mesh.data {workers}",
            "--bench.text_parts {workers}" if self.unlike else "",
        )
        return " ".join(parts).format(**fields)

    def in_whole_rounds(self, steps: int) -> Run:
        """Returns the run in the number of rounds that comes nearest to `steps`."""
        return dataclasses.replace(self, steps=self.local_steps * round(steps / self.local_steps))
