"""Defines the run, data, schedule, mesh, eval, checkpoint and log settings."""

import dataclasses
import math
from typing import ClassVar, Literal

from scape_gasloc._fields import Settings, require


@dataclasses.dataclass(frozen=True)
class RunConfig(Settings):
    """Sets the run's name, length, output folder and failure handling."""

    section: ClassVar[str] = "run"
    paths: ClassVar[tuple[str, ...]] = ("folder",)

    name: str = "demo"
    """Name of the run; also the start of its folder's name."""
    folder: str = ""
    """Folder for the results. The default is the first free one of runs/NAME-1, runs/NAME-2 and so on."""
    steps: int = 100
    """Number of optimizer steps. In rounds, these are the inner steps of a worker that takes all of them."""
    tokens: float = 0.0
    """Number of tokens to train on, such as 20e9, from which run.steps follows. 0 goes by run.steps."""
    seed: int = 0
    """Seed of the parameters and of the order of the data."""
    compare_every: int = 1000
    """Check every n steps that the devices' copies of the parameters are still equal, by a checksum of each array.
    Several processes in rounds put that off until an evaluation or a checkpoint. 0 disables this."""
    most_skipped: int = 100
    """Largest number of steps or rounds in a row that may be skipped, for gradients that are not finite or by
    optimizer.skip_spike. After that the run rolls back (run.rollbacks), or saves and ends with exit code 1. 0 allows any
    number."""
    rollbacks: int = 0
    """How often a run may roll back to its last checkpoint from before too many skipped steps. It then continues with the
    data after those steps."""
    hang_secs: float = 120.0
    """End a run with exit code 75, and print its threads' stacks, if it makes no progress for this many seconds and for 20
    of its longest recent steps. 0 disables this."""
    keep_heap: bool = True
    """On CPUs, keep freed memory for the next step instead of releasing it. Steps get faster, but use more memory."""

    def check(self) -> None:
        self._require_min(1, steps="Give the steps to train.")
        self._require_min(
            0,
            tokens="0 goes by run.steps.",
            compare_every="0 disables the comparison.",
            most_skipped="0 allows any number.",
            rollbacks="0 ends the run instead.",
            hang_secs="0 disables the watchdog.",
        )
        require(
            0 <= self.seed < 2**31,
            f"run.seed must be in [0, 2**31), got {self.seed}. Any number there will do, such as 0.",
        )
        bad = sorted(set(self.name) & set("/\\ "))
        require(
            bool(self.name) and not bad,
            f"run.name must be a word without slashes or blanks, got {self.name!r}. Use one such as demo; "
            "run.folder takes a path.",
        )


@dataclasses.dataclass(frozen=True)
class DataConfig(Settings):
    """Selects the training data and the batch size."""

    section: ClassVar[str] = "data"
    paths: ClassVar[tuple[str, ...]] = ("source", "cache")

    source: str | tuple[str, ...] = "stdlib"
    """"stdlib" (the running Python's own sources), or a folder with train.tokens and validation.tokens. Several folders are
    mixed. A run that fine-tunes a model also takes text or chats, which it prepares with the model's tokenizer."""
    weights: tuple[float, ...] = ()
    """Relative sampling weight of each source. By default, sources are sampled in proportion to their sizes."""
    mask_documents: bool = False
    """Keep the documents in a sequence from attending to each other, and restart positions at 0 in each. This is always on
    for chats."""
    shuffle_near: int = 0
    """Shuffle each sequence among this many neighbours, for slow disks. 0 shuffles among all."""
    skip_batches: int = 0
    """Total number of batches that the run leaves out. Raise it at a resume to skip the next ones, as after a loss spike."""
    cache: str = ""
    """Folder for the token files that a run makes or downloads. The default is $XDG_CACHE_HOME/scape-gasloc if that variable
    is set, and else ./data."""
    global_batch: int = 16
    """Sequences per optimizer step, of all workers together."""
    accumulate: int = 1
    """Micro-batches per worker and step; their gradients are averaged before the one exchange."""
    length: int = 128
    """Tokens per sequence that are predicted."""
    padding: int = 0
    """The trainer sets this when a resumed run's workers do not divide its batch: rows without weight that fill it up."""

    @property
    def padded_batch(self) -> int:
        return self.global_batch + self.padding

    @property
    def sources(self) -> tuple[str, ...]:
        return (self.source,) if isinstance(self.source, str) else self.source

    def check(self) -> None:
        require(
            bool(self.sources) and all(self.sources),
            "data.source is empty. Give stdlib or a folder of token files.",
        )
        weights = self.weights
        require(
            not weights or (len(weights) == len(self.sources) and all(0 < w < math.inf for w in weights)),
            f"data.weights must be a positive number for each of the {len(self.sources)} sources, got {weights}. Leave "
            "them out to read as much of each as it has.",
        )
        require(
            self.shuffle_near == 0 or self.shuffle_near > 1,
            f"data.shuffle_near must be 0 or at least 2, got {self.shuffle_near}. 0 shuffles among all.",
        )
        self._require_min(0, skip_batches="0 skips none.", padding="Leave it to the trainer.")
        self._require_min(
            1,
            global_batch="Give the sequences of all workers together.",
            accumulate="1 takes the batch in one go.",
            length="Give the tokens to predict in a sequence.",
        )


@dataclasses.dataclass(frozen=True)
class ScheduleConfig(Settings):
    """Sets the learning rate schedule, in fractions of the run so that a shorter run keeps its shape."""

    section: ClassVar[str] = "schedule"

    name: Literal["cosine", "constant", "wsd"] = "cosine"
    """Shape of the schedule after the warm-up. wsd is constant, and then decays linearly."""
    learning_rate: float = 3e-4
    """Peak learning rate."""
    end_learning_rate: float = 3e-5
    """Learning rate of the last step (cosine, wsd)."""
    warmup_fraction: float = 0.02
    """Fraction of the run with linear warm-up."""
    decay_fraction: float = 0.2
    """Fraction of the run in the final decay (wsd)."""
    start_step: int = 0
    """Begin the schedule after this step, with a warm-up from end_learning_rate. This is for a finished run that is resumed
    with more steps."""
    end_step: int = 0
    """End the schedule with this step, and keep the learning rate from then on. 0 ends it with run.steps."""
    warmup_from: float = 0.0
    """Fraction of the peak from which the warm-up starts."""
    resumed: tuple[float, ...] = ()
    """The trainer sets this when a resume changes the schedule: the step, its rate, and the steps of a warm-up from it."""
    restarted: tuple[int, ...] = ()
    """The trainer sets this when a resume switches the optimizer: the step, and the steps of the rate's new warm-up."""

    def _warmup_steps(self, steps: int) -> int:
        return round(self.warmup_fraction * steps)

    def check(self) -> None:
        peak, end = self.learning_rate, self.end_learning_rate
        is_peak_valid = require(
            0 < peak < math.inf,
            f"schedule.learning_rate must be positive and finite, got {peak}. Try 1e-3, less for a large model.",
        )
        if is_peak_valid:
            require(
                0 <= end <= peak,
                f"schedule.end_learning_rate must be in [0, learning_rate = {peak}], got {end}. A tenth of the "
                f"peak, {peak / 10:g}, is usual.",
            )
        self._require_fractions("warmup_fraction", "decay_fraction", "warmup_from")
        require(len(self.resumed) in (0, 3), "schedule.resumed is set by the trainer. Leave it out.")
        require(len(self.restarted) in (0, 2), "schedule.restarted is set by the trainer. Leave it out.")
        self._require_min(0, start_step="0 begins with the run.")
        require(
            self.end_step == 0 or self.end_step > max(0, self.start_step),
            f"schedule.end_step must be 0 or above schedule.start_step = {self.start_step}, got {self.end_step}. 0 ends "
            "with run.steps.",
        )


@dataclasses.dataclass(frozen=True)
class MeshConfig(Settings):
    """Lays out the workers and their devices."""

    section: ClassVar[str] = "mesh"

    data: int = 1
    """Number of data-parallel workers, which exchange their gradients in every step."""
    worker: int = 1
    """Number of islands that train in rounds (outer.name). Each has mesh.data workers, and counts as one worker of the outer
    optimizer."""
    fsdp: int = 1
    """Number of devices over which a worker's parameters and sequences are sharded."""
    tensor: int = 1
    """Number of devices over which each matrix of a worker is split (tensor parallelism)."""
    platform: Literal["auto", "cpu", "gpu", "tpu"] = "auto"
    """Which devices to use. auto uses what JAX finds."""
    workers_per_device: int = 0
    """Number of workers on each device. With 1, a CPU gets a virtual device for each worker. With 0, workers share devices
    only if there are more workers than devices. A small model without rounds takes a single CPU device if cores are short.
    A resumed run keeps its number of virtual devices, so that its rounding stays the same."""
    together: bool | None = None
    """Compute the gradients of a device's workers at once instead of one after another. That is faster for small models, but
    holds all their activations. By default it is on for small models on a CPU, except in rounds."""
    replicas: int = 1
    """Number of devices of a worker that each hold the whole model, such as the GPUs of a node. They average their gradients
    densely, and share the sending of the worker's messages. New runs on several nodes set it unless you give a mesh."""

    @property
    def workers(self) -> int:
        return self.worker * self.data

    @property
    def devices_of_worker(self) -> int:
        """Returns the number of devices over which one copy of the model is sharded."""
        return self.fsdp * self.tensor

    @property
    def devices(self) -> int:
        """Returns the number of devices needed if no workers share one."""
        return self.workers * self.replicas * self.devices_of_worker

    @property
    def batch_parts(self) -> int:
        """Returns the number of shards of a global batch."""
        return self.worker * self.data * self.replicas * self.fsdp

    def check(self) -> None:
        hint = "1 leaves a worker's parameters unsharded."
        self._require_min(1, data="1 is a single worker.", worker="1 is a single island.")
        self._require_min(1, fsdp=hint, tensor=hint, replicas="1 is one copy of the model in a worker.")
        require(
            self.replicas <= 1 or self.devices_of_worker <= 1,
            f"mesh.replicas must be 1 with mesh.fsdp or mesh.tensor above 1, got {self.replicas}. Use --mesh.replicas 1 "
            f"--mesh.fsdp {self.fsdp * self.replicas}.",
        )
        self._require_min(0, workers_per_device="0 chooses by the devices at hand.")


@dataclasses.dataclass(frozen=True)
class EvalConfig(Settings):
    """Schedules validation during the run. The loss is always measured at the end.

    Runs that differ only in accumulation or layout are validated on the same tokens. A mixture also logs
    validation_loss/NAME for each source, which doubles the time of an evaluation.
    """

    section: ClassVar[str] = "eval"

    every: int = 100
    """Evaluate every n steps. 0 evaluates only at the end."""
    batches: int = 8
    """Maximum number of batches of held-out text per evaluation. 0 takes all of it."""
    final_batches: int = 32
    """Maximum number of batches in the evaluation at the end. 0 takes all of the held-out text."""
    batch_size: int = 0
    """Sequences in each of these batches, at most data.global_batch, which 0 stands for. It does not affect memory."""

    def check(self) -> None:
        hint = "0 takes all held-out text."
        self._require_min(0, every="0 evaluates only at the end.", batches=hint, final_batches=hint)
        self._require_min(0, batch_size="0 takes data.global_batch.")


@dataclasses.dataclass(frozen=True)
class CheckpointConfig(Settings):
    """Configures checkpoints, and the parameters that a run starts from."""

    section: ClassVar[str] = "checkpoint"
    paths: ClassVar[tuple[str, ...]] = ("parameters_from",)

    every: int = 1000
    """Save every n steps. 0 saves only at the end and on a signal."""
    keep: int = 2
    """Number of newest checkpoints to keep."""
    keep_every: int = 0
    """Also keep the first checkpoint at or after every n-th step. 0 disables this."""
    parameters_from: str = ""
    """Folder of another run or of one of its checkpoints, or folder or hub name of a Hugging Face model, from whose
    parameters this run starts. It also takes the shape of a Hugging Face model."""
    parameters_worker: int | None = None
    """Take the parameters of this worker of a run in rounds, counted from 0. None takes the mean of all workers."""

    def check(self) -> None:
        """Reports the settings that are out of range. Each keyword names a setting, and its text is the advice."""
        self._require_min(0, every="0 saves only at the end and on a signal.")
        self._require_min(0, keep_every="0 keeps only the newest.")
        self._require_min(1, keep="1 keeps only the newest.")
        worker = self.parameters_worker
        if worker is None:
            return
        self._require_min(0, parameters_worker="Count the workers from 0.")
        if worker >= 0:  # else that is problem enough
            advice = f"Name the run from which to take worker {worker}."
            require(
                bool(self.parameters_from),
                f"checkpoint.parameters_worker needs checkpoint.parameters_from. {advice}",
            )


@dataclasses.dataclass(frozen=True)
class LogConfig(Settings):
    """Configures which metrics are logged, and where."""

    section: ClassVar[str] = "log"

    every: int = 10
    """Write a record to metrics.jsonl, and update the progress line, every n steps."""
    telemetry: bool = True
    """Also measure mask overlap, residual norm and kept norm at each logged step."""
    tensorboard: bool = True
    """Write TensorBoard files next to metrics.jsonl."""
    trackers: tuple[str, ...] = ()
    """Also send the metrics to these trackers: wandb, or MODULE:FUNCTION for a user-defined one. That function gets the
    run's folder and settings, and returns an object with write(step, metrics) and close()."""

    def check(self) -> None:
        self._require_min(1, every="1 writes a record for each step.")

    def outward_keys(self) -> tuple[str, ...]:
        return ("log.trackers",)
