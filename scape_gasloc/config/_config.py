"""Defines a run's settings as a tree of frozen dataclasses that are validated at construction.

    config = scape_gasloc.config.preset("demo")                          # scape_gasloc/config/presets.py
    config = scape_gasloc.config.update(config, {"optimizer.density": 0.01})
    config.save(folder / "config.json");  Config.load(folder / "config.json")

The command line spells the same names with dots: --optimizer.density 0.01 --mesh.data 4.
"""

import dataclasses
import json
import math
from pathlib import Path

from scape_gasloc import models
from scape_gasloc._fields import Settings, record_problem, require, to_dict, update
from scape_gasloc._files import ABOUT, Place, write_atomically
from scape_gasloc.config._link_section import LinkConfig
from scape_gasloc.config._model_section import ModelConfig
from scape_gasloc.config._optimizer_section import OptimizerConfig
from scape_gasloc.config._outer_section import OuterConfig
from scape_gasloc.config._sections import (
    CheckpointConfig,
    DataConfig,
    EvalConfig,
    LogConfig,
    MeshConfig,
    RunConfig,
    ScheduleConfig,
)
from scape_gasloc.config._settings_file import read_settings
from scape_gasloc.migrations import SETTINGS_STAMP
from scape_gasloc.swarm.settings import SwarmConfig
from scape_jax._scape.options import COMPENSATED_WARMUP_STEPS
from scape_jax.methods import METHODS

AXIS_NAME = "data"  # inside an island
WORKER_AXIS = "worker"  # between islands
REPLICA_AXIS, FSDP_AXIS, TENSOR_AXIS = "replicas", "fsdp", "tensor"  # inside a worker of AXIS_NAME
EXCHANGE_SECTIONS = ("outer.", "link.", "swarm.")  # the sections that say how islands exchange
# These turn off the sections' `outward_keys`.
FLAGS_TO_STAY_LOCAL = "--log.trackers --swarm.join '' --swarm.listen ''"


@dataclasses.dataclass(frozen=True)
class Config(Settings):
    """Holds all settings of a run."""

    run: RunConfig = dataclasses.field(default_factory=RunConfig)
    model: ModelConfig = dataclasses.field(default_factory=ModelConfig)
    data: DataConfig = dataclasses.field(default_factory=DataConfig)
    optimizer: OptimizerConfig = dataclasses.field(default_factory=OptimizerConfig)
    outer: OuterConfig = dataclasses.field(default_factory=OuterConfig)
    schedule: ScheduleConfig = dataclasses.field(default_factory=ScheduleConfig)
    mesh: MeshConfig = dataclasses.field(default_factory=MeshConfig)
    eval: EvalConfig = dataclasses.field(default_factory=EvalConfig)
    checkpoint: CheckpointConfig = dataclasses.field(default_factory=CheckpointConfig)
    log: LogConfig = dataclasses.field(default_factory=LogConfig)
    link: LinkConfig = dataclasses.field(default_factory=LinkConfig)
    swarm: SwarmConfig = dataclasses.field(default_factory=SwarmConfig)

    def check(self) -> None:
        """Checks what must hold between sections. It skips those that are not `well_typed`, which report that themselves."""
        run, data, outer, shape = self.run, self.data, self.outer, self.model.shape()
        if self.mesh.well_typed and data.well_typed:
            self._check_batch()
        if run.well_typed and self.schedule.well_typed:
            require(
                self.schedule.start_step < max(1, run.steps),
                f"schedule.start_step must be below run.steps = {run.steps}, got {self.schedule.start_step}. Give the "
                "step from which the run resumes, and more --run.steps.",
            )
        if self.mesh.well_typed and outer.well_typed and run.well_typed:
            if outer.name == "none":
                self._check_without_rounds()
            else:
                self._check_rounds()
        if self.mesh.well_typed and self.optimizer.well_typed:
            require(
                self.mesh.devices_of_worker <= 1 or not METHODS[self.optimizer.name].needs_whole_matrices,
                f"optimizer.name {self.optimizer.name} works on whole matrices, but mesh.fsdp or mesh.tensor divides them. "
                "Set both to 1, or choose another optimizer.",
            )
        if self.swarm.well_typed:
            self.swarm.check_run(self)
        if self.mesh.well_typed and outer.well_typed and self.link.well_typed:
            require(
                len(self.link.rates) in (0, 1, self.linked_workers),
                f"link.bandwidth must be one rate or one for each of the {self.linked_workers} workers, got "
                f"{len(self.link.rates)}. Give each worker its own.",
            )
        if shape is not None and data.well_typed:
            require(
                data.length <= shape.max_length,
                f"data.length must be at most the model's max_length {shape.max_length}, got {data.length}. Shorten it, or "
                "raise --model.max_length.",
            )
        if shape is not None and outer.well_typed and outer.name != "none":
            require(
                outer.fragments <= shape.n_layers,
                f"outer.fragments must be at most the model's {shape.n_layers} layers, got {outer.fragments}. Use "
                f"{shape.n_layers} or fewer.",
            )

    def _check_batch(self) -> None:
        batch, accumulate = self.data.global_batch, self.data.accumulate
        shards = self.mesh.batch_parts * accumulate
        if min(shards, accumulate, batch) < 1:  # noted by their sections
            return
        # The message names the mesh axes above 1, and always the two settings that every run has.
        sizes = {f"mesh.{key}": getattr(self.mesh, key) for key in ("worker", "data", "replicas", "fsdp")}
        factors = {key: n for key, n in sizes.items() if n > 1 or key == "mesh.data"}
        factors["data.accumulate"] = accumulate
        nearest_batch = max(shards, round(batch / shards) * shards)
        require(
            self.data.padded_batch % shards == 0,
            f"data.global_batch must be divisible by {' x '.join(factors)} = {' x '.join(map(str, factors.values()))}, got "
            f"{batch}. Use {nearest_batch}, or factors that divide {batch}.",
        )

    def _check_without_rounds(self) -> None:
        outer, default, workers = self.outer, OuterConfig(), self.mesh.worker
        ignored = outer.ignored_settings()
        names = ", ".join(f"outer.{key}" for key in ignored)
        values = ", ".join(str(getattr(outer, key)) for key in ignored)
        default_flags = " ".join(f"--outer.{key} {getattr(default, key)}" for key in ignored)
        require(
            not ignored,
            f"{names} cannot be {values} without an outer optimizer. Set --outer.name gasloc, or go back to "
            f"{default_flags}.",
        )
        require(
            workers == 1,
            f"mesh.worker must be 1 without an outer optimizer, got {workers}. Set outer.name gasloc, or use "
            f"mesh.data {workers} for workers that exchange in every step.",
        )

    def _check_rounds(self) -> None:
        outer, workers = self.outer, self.mesh.worker
        require(
            self.mesh.replicas <= 1,
            f"mesh.replicas must be 1 in rounds, where a node is an island, got {self.mesh.replicas}. Set it to 1, "
            "and give the nodes as --mesh.worker and the devices of each as --mesh.data.",
        )
        require(
            not self.optimizer.sharded,
            f"optimizer.sharded does not work in rounds (outer.name {outer.name}). Leave one of the two out.",
        )
        require(
            not self.optimizer.overlap,
            f"optimizer.overlap must be left out with outer.name {outer.name}. --outer.delay hides a round's exchange.",
        )
        require(
            outer.delay == 0 or (self.mesh.devices_of_worker == 1 and self.optimizer.offload == "off"),
            f"outer.delay must be 0 with optimizer.offload, or mesh.fsdp or mesh.tensor above 1, got {outer.delay}. "
            "Leave it out.",
        )
        require(
            workers % outer.group_size == 0,
            f"outer.group_size must divide mesh.worker = {workers}, got {outer.group_size}. Change one of them.",
        )
        steps = outer.steps_of_each(workers)
        require(
            isinstance(outer.local_steps, int) or len(steps) == workers,
            f"outer.local_steps must be one number or a list of mesh.worker = {workers} numbers, got {len(steps)}. Give "
            "each worker its own.",
        )
        has_valid_steps = max(steps, default=0) >= 1 and self.run.steps >= 1  # else their sections complain
        if has_valid_steps and (problem := outer.last_round_problem(0, self.run.steps)):
            record_problem(problem)

    @property
    def linked_workers(self) -> int:
        """Returns the number of workers connected by slow links. With an outer optimizer, each is an island."""
        return self.mesh.data if self.outer.name == "none" else self.mesh.worker

    @property
    def _bits_in_use(self) -> int:
        """Returns `optimizer.bits`, or 0 for single-worker islands, which send nothing internally and need no residual.

        A single worker without rounds keeps one, so that a run can shrink to it and grow again.
        """
        return 0 if self.outer.name != "none" and self.mesh.data == 1 else self.optimizer.bits

    @property
    def _density_warmup_steps(self) -> int:
        """Returns the steps in which the density falls to its final value, counted from `optimizer.switched_at`.

        `optimizer.density_warmup_fraction` decides, unless it is 0 and the run needs a warm-up: with SCAPE's compensated
        rule, or after a switch to SCAPE. Then it is a default, for that rule at least until the learning rate has warmed up.
        """
        optimizer, start = self.optimizer, self.optimizer.switched_at
        has_switched_to_scape = optimizer.name == "scape" and start != 0
        needs_warmup = optimizer._is_compensated or has_switched_to_scape
        if optimizer.density_warmup_fraction or not needs_warmup:
            return round(optimizer.density_warmup_fraction * self.run.steps)
        # It takes at most half of the remaining steps, so that a short run reaches its density too.
        default = min(COMPENSATED_WARMUP_STEPS, max(self.run.steps - start, 0) // 2)
        rest_of_rate_warmup = self.schedule._warmup_steps(self.run.steps) - start
        return max(default, rest_of_rate_warmup) if optimizer._is_compensated else default

    @property
    def _density_warmup_end(self) -> int:
        return self.optimizer.switched_at + self._density_warmup_steps

    @property
    def _rate_warmup_end(self) -> int:
        first, last = self.schedule.start_step, self.schedule.end_step or self.run.steps
        return first + self.schedule._warmup_steps(last - first)

    @property
    def _eval_rows(self) -> int:
        return min(self.eval.batch_size or self.data.global_batch, self.data.global_batch)

    @property
    def _sections(self) -> list[Settings]:
        return [getattr(self, field.name) for field in dataclasses.fields(self)]

    @property
    def _has_lists_per_worker(self) -> bool:
        """Returns whether it lists steps or links for each worker, which fixes their number."""
        return not isinstance(self.outer.local_steps, int) or len(self.link.rates) > 1

    @property
    def _has_other_runs(self) -> bool:
        """Returns whether it trains with other runs. Their number is unknown, and all must pick the same defaults."""
        return self.swarm.is_on

    @property
    def _models_of_other_runs(self) -> int:
        """Returns how many float32 models the first device holds for exchanges with other runs."""
        return self.swarm._models_held(self.outer.payload_dtype)

    @property
    def tokens_per_step(self) -> int:
        return self.data.global_batch * self.data.length

    def _steps_for_tokens(self, step: int = 0, trained_tokens: float = 0.0) -> int:
        """Returns the steps after which a run that has got to `step` has read `run.tokens`, in whole rounds."""
        unit = 1 if self.outer.name == "none" else self.outer.steps_per_round
        return step + unit * math.ceil((self.run.tokens - trained_tokens) / (unit * self.tokens_per_step))

    def save(self, path: str | Path) -> None:
        text = json.dumps(to_dict(self) | {ABOUT: SETTINGS_STAMP}, indent=2) + "\n"
        write_atomically(Path(path), text.encode())

    @classmethod
    def load(cls, path: str | Place) -> Config:
        return update(cls(), read_settings(path).current)


def division_of(config: Config) -> models.Partitioning | None:
    """Returns how the model is sharded over a worker's devices, or None if a worker has one device."""
    mesh = config.mesh
    if mesh.devices_of_worker == 1:
        return None
    return models.Partitioning(((FSDP_AXIS, mesh.fsdp), (TENSOR_AXIS, mesh.tensor)))


def restarts_optimizer(before: Config, now: Config) -> bool:
    """Returns whether a run goes on with another method, and can do so without losing parameters or gradients."""

    def method(optimizer: OptimizerConfig) -> tuple[str, bool, bool]:
        """Returns the properties of an optimizer that determine the structure and meaning of its state."""
        is_sparse_scape = optimizer.name == "scape" and optimizer.density < 1
        return optimizer.name, optimizer._is_compensated, is_sparse_scape

    def can_switch(config: Config) -> bool:
        optimizer = config.optimizer
        # With these, the optimizer's state holds parameters or gradients, which a restart would drop.
        holds_progress = optimizer.sharded or optimizer.overlap or config.outer.name != "none"
        return optimizer.name in ("adams", "adamw", "scape") and not holds_progress

    return method(before.optimizer) != method(now.optimizer) and can_switch(before) and can_switch(now)
