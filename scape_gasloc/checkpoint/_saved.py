"""Validates a saved checkpoint's metadata against the current run, without reading arrays."""

import functools
from collections.abc import Iterable, Mapping
from typing import Any

import jax

from _scape_common.typing import OptState
from scape_gasloc._files import Place
from scape_gasloc._shell_commands import quote_path
from scape_gasloc.checkpoint._leaves import (
    by_path,
    describe_changes,
    differences,
    parse_leaf,
    parse_shape,
    shapes,
    unflatten_like,
)
from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config._config import restarts_optimizer
from scape_gasloc.migrations import migrate_checkpoint

_ITEMS = ("params", "opt_state")
# A further item: the workers' mean parameters, at the end of a run in rounds with separate disks.
MEAN = "mean"
_RESUME = (
    "Resume with the saved settings, or start a new run; --checkpoint.parameters_from RUN takes over the parameters "
    "alone."
)
# These have no effect on what the buffers mean.
_MAY_CHANGE = (
    "model.remat", "model.loss_chunk", "model.attention", "model.dtype",
    "optimizer.implementation", "optimizer.offload", "optimizer.codec", "optimizer.payload_dtype", "optimizer.bits",
    "optimizer.b1", "optimizer.b2", "optimizer.eps", "optimizer.bias_correction", "optimizer.embedding_factor",
    "optimizer.weight_decay", "optimizer.clip_norm", "optimizer.clip_order",
    "optimizer.skip_spike", "optimizer.skip_nonfinite", "optimizer.finite_check",
    "optimizer.density", "optimizer.density_warmup_fraction",
    "outer.learning_rate", "outer.momentum", "outer.local_steps", "outer.adapt", "outer.fewest_steps", "outer.measure",
    "outer.evaluate_workers", "outer.leaving_drift", "outer.random_signs",
)  # fmt: skip
_PAYLOAD = ("outer.payload_dtype", "outer.payload_density")
_OUTER_RESIDUAL = "outer/residual/"
_SPIKE_EMA = "stats/usual_loss"
_COMPRESS_LEAF = "0/usual_norm"  # the end of a path that only the state of `compress` has


class Saved:
    """Holds the JSON metadata of checkpoint `step` in RUN/checkpoints, and checks its compatibility with a run."""

    def __init__(self, folder: Place, step: int, meta: Any):
        if not _is_valid_metadata(meta):
            raise ValueError(
                f"the checkpoint in {folder / str(step)} lacks its step, config, leaves, data or totals in meta/ (nothing "
                "was loaded). Name a checkpoint that this trainer wrote, or upgrade if a later version did."
            )
        self.run, self.folder, self.step = folder.parent, folder / str(step), step
        self.meta, self._notes = migrate_checkpoint(meta, self.folder)
        self.settings = dotted(Config()) | self.meta["config"]
        self._name = f"the checkpoint of step {step} in {folder}"
        # The leaves under this run's paths, and the stored path of each that the checkpoint has; see `switch_bits`.
        self.leaves = {item: dict(leaves) for item, leaves in meta["leaves"].items()}
        self.stored_paths = {item: {path: path for path in leaves} for item, leaves in self.leaves.items()}

    @functools.cached_property
    def config(self) -> Config:
        """Returns the config of the run that saved the checkpoint."""
        return update(Config(), self.settings)

    @property
    def totals(self) -> dict[str, float]:
        """Returns the run's totals. If it has not counted its tokens, it is taken to have had one batch all along."""
        return {"tokens": self.step * self.config.tokens_per_step, **self.meta["totals"]}

    @property
    def workers(self) -> int:
        """Returns the number of workers with local parameters, or 0 if the parameters were replicated."""
        return self.settings["mesh.worker"] if self.settings["outer.name"] != "none" else 0

    def has_mean_for(self, config: Config) -> bool:
        """Returns whether `config` asks for the workers' mean, and that is stored."""
        return MEAN in self.leaves and config.checkpoint.parameters_worker is None

    def trees_to_resize(self, wanted: Mapping[str, Any], config: Config) -> dict[str, Any] | None:
        """Returns the abstract trees `wanted` with the shapes that the checkpoint has, if the state needs a
        resize, or None.

        It needs one if the number of workers changes, or if a new payload format takes over the outer
        residual, whose padding may differ.
        """
        saved = self.leaves
        leaves = {name: by_path(tree) for name, tree in wanted.items()}
        keeps_residual = self.switches_payload(config) and self._keeps_residual(config)
        if not self.changes_workers(config) and not keeps_residual:
            return None
        if any(set(leaves[name]) != set(saved[name]) for name in wanted):  # `check_leaves` reports that
            return None
        return {
            name: unflatten_like(
                tree, {path: parse_leaf(x, saved[name][path]) for path, x in leaves[name].items()}
            )
            for name, tree in wanted.items()
        }

    def changes_workers(self, config: Config) -> bool:
        saved_mesh = self.settings["mesh.worker"], self.settings["mesh.data"]
        return saved_mesh != (config.mesh.worker, config.mesh.data)

    def resize_note(self, config: Config) -> str:
        """Describes how the state is adapted to the current number of workers."""
        before, mesh = self.settings, config.mesh
        dropped = config.outer.leaving_drift == "drop" and mesh.worker < before["mesh.worker"]
        kept = "workers that stay keep their own" if dropped else "means over workers stay as they were"
        return (
            f"the checkpoint's state, of {before['mesh.worker']} x {before['mesh.data']} workers, for {mesh.worker} x "
            f"{mesh.data} (mesh.worker x mesh.data): {kept}"
        )

    def check_leaves(
        self, wanted: Mapping[str, Any], config: Config, resized: Mapping[str, Any] | None = None
    ) -> None:
        """Raises ValueError unless the saved leaves, or `resized` if the worker count changed, match `wanted`."""
        what, sections, advice = "model and optimizer", ("model.", "optimizer.", "outer.", "mesh."), _RESUME
        if "opt_state" not in wanted:
            what, sections = "model", ("model.",)
            advice = "Set the model to the checkpoint's values, or start from other parameters."
        lines = []
        for name, tree in wanted.items():
            saved = shapes(by_path(resized[name])) if resized else self.leaves[name]
            lines += differences(name, saved, shapes(by_path(tree)))
        if lines:
            changes = describe_changes(self.meta["config"], dotted(config), sections)
            settings = changes or ["no setting differs"]
            raise ValueError(
                f"{self._name} does not hold the state of this {what} (nothing was "
                f"loaded):{_indent_lines(lines)}\nsettings, checkpoint -> now:{_indent_lines(settings)}\n{advice}"
            )

    def switches_bits(self, config: Config) -> bool:
        """Returns whether only one of the two runs has the state of `optimizer.bits`."""
        return bool(self.config._bits_in_use) != bool(config._bits_in_use)

    def switch_bits(self, opt_state: OptState, config: Config) -> None:
        """Renames the saved leaves to those of `opt_state`, after `optimizer.bits` was switched on or off.

        With bits, the optimizer is chained after a quantizer. Its leaf PREFIX/mu then becomes PREFIX/1/mu, and the
        quantizer's state is under PREFIX/0/. That state starts anew, or is dropped.
        """
        saved, wanted = self.meta["leaves"]["opt_state"], by_path(opt_state)
        paths_with_bits = wanted if config._bits_in_use else saved
        prefix = next(x for x in paths_with_bits if x.endswith(_COMPRESS_LEAF)).removesuffix(_COMPRESS_LEAF)
        stored, added = {}, {}
        for path in paths_with_bits:
            is_of_quantizer = path.startswith(f"{prefix}0/")
            if not is_of_quantizer:
                without_bits = prefix + path.removeprefix(f"{prefix}1/") if path.startswith(prefix) else path
                new, old = (path, without_bits) if config._bits_in_use else (without_bits, path)
                stored[new] = old
            elif config._bits_in_use:
                # A new leaf gets the saved number of workers, like all others, so that they can be resized together.
                shape = (self.workers, *wanted[path].shape[1:]) if self.workers else wanted[path].shape
                added[path] = jax.ShapeDtypeStruct(shape, wanted[path].dtype)
        self.stored_paths["opt_state"] = stored
        renamed = {new: saved[old] for new, old in stored.items() if old in saved}
        self.leaves["opt_state"] = renamed | shapes(added)

    def restarts_optimizer(self, config: Config) -> bool:
        return restarts_optimizer(self.config, config)

    def restart_optimizer(self, opt_state: OptState) -> None:
        """Lets all of `opt_state` restart. `optimizer.switched_at` keeps the schedule where it was."""
        self.stored_paths["opt_state"], self.leaves["opt_state"] = {}, shapes(by_path(opt_state))

    def match_scalars(self, opt_state: OptState) -> None:
        """Adapts the saved leaves to `opt_state` after the weight decay or `skip_spike` was switched on or
        off.

        The first moves the schedule's step count to another path, and the second adds or removes a moving
        average.
        """
        leaves, stored = self.leaves["opt_state"], self.stored_paths["opt_state"]
        wanted = shapes(by_path(opt_state))
        # Weight decay shifts the schedule's count to another position in the same chain of transformations.
        old, new = _last(leaves, "count"), _last(wanted, "count")
        has_moved = old in stored and old not in wanted and new not in leaves
        is_in_same_chain = "/" in old and old.count("/") == new.count("/")
        if has_moved and is_in_same_chain:
            leaves[new], stored[new] = leaves.pop(old), stored.pop(old)
        # The moving average of `skip_spike` is dropped, or starts anew.
        for path in [x for x in leaves if x.endswith(_SPIKE_EMA) and x not in wanted]:
            del leaves[path], stored[path]
        for path in (x for x in wanted if x.endswith(_SPIKE_EMA) and x not in leaves):
            # It has the shape of its neighbour, with the saved number of workers.
            leaves[path] = leaves.get(path.removesuffix(_SPIKE_EMA) + "stats/loss", wanted[path])

    def switches_payload(self, config: Config) -> bool:
        return bool(self.workers and describe_changes(self.settings, dotted(config), _PAYLOAD))

    def switches_residual(self, config: Config) -> bool:
        """Returns whether the outer residual may come or go: a single worker sends nothing, and has none."""
        is_or_was_alone = self.workers > 0 and (self.workers == 1) != (config.mesh.worker == 1)
        return self.switches_payload(config) or is_or_was_alone

    def _keeps_residual(self, config: Config) -> bool:
        """Returns whether the run can take over the saved error-feedback residual of the outer exchange.

        Both runs must have one, and unsharded workers, so that it differs only in the padding at its end.
        They must also both be sparse or both dense, since the residual of sparse gossip is no quantization
        error.
        """
        runs = self.config, config
        have_flat_residuals = all(
            x.outer.has_residual and x.mesh.worker > 1 and x.mesh.devices_of_worker == 1 for x in runs
        )
        was_sparse, is_sparse = (x.outer.payload_density < 1 for x in runs)
        return have_flat_residuals and was_sparse == is_sparse

    def switch_payload(self, opt_state: OptState, config: Config) -> None:
        """Lets the outer residual restart with the shapes of `opt_state`, unless the new payload can take it over."""
        if self._keeps_residual(config):
            return
        for paths in (self.leaves, self.stored_paths):
            paths["opt_state"] = {
                p: x for p, x in paths["opt_state"].items() if not p.startswith(_OUTER_RESIDUAL)
            }
        wanted = shapes(by_path(opt_state))
        self.leaves["opt_state"] |= {p: x for p, x in wanted.items() if p.startswith(_OUTER_RESIDUAL)}

    def change_notes(self, config: Config) -> list[str]:
        """Says if bits or the payload were switched, or if the run has another number of processes."""
        notes = list(self._notes)
        if self.restarts_optimizer(config):
            notes.append("the new optimizer warms up from here; the step and the data go on")
        elif self.switches_bits(config):
            how = "on, with a new residual" if config._bits_in_use else "off, and its residual is dropped"
            notes.append(f"optimizer.bits is now {how}; the optimizer keeps its moments")
        if self.switches_payload(config) and self.config.outer.has_residual and self.workers > 1:
            how = "takes over" if self._keeps_residual(config) else "drops"
            notes.append(f"the new payload {how} the residual of the old one")
        now = jax.process_count()
        before = self.meta.get("processes", now)
        if before != now:
            notes.append(f"the number of processes changes from {before} to {now}")
        return notes

    def check_sharding(self, config: Config) -> None:
        """Raises ValueError if the run changes mesh axes to which the saved optimizer state is tied."""
        keys = ["mesh.fsdp", "mesh.tensor"]
        # State that depends on mesh.data can restart, except for sharded master weights and that of islands in rounds.
        if config.optimizer.sharded or self.workers:
            keys.append("mesh.data")
        before, now = (tuple(settings[key] for key in keys) for settings in (self.settings, dotted(config)))
        if before != now and self._has_state_per_device(config):
            raise ValueError(
                f"{', '.join(keys)} cannot change from {before} to {now}, since the optimizer state in {self._name} is "
                "tied to its sharding (nothing was loaded). Resume with the old values, or start from its parameters: "
                f"--checkpoint.parameters_from {quote_path(self.run)}."
            )

    def _has_state_per_device(self, config: Config) -> bool:
        """Returns whether the run takes over state that was computed for each shard of the model, such as masks."""
        runs = self.config, config
        if all(x.mesh.devices_of_worker == 1 for x in runs):  # Neither run shards the model.
            return False
        if config.outer.has_residual:
            return True
        return not self.restarts_optimizer(config) and all(x.optimizer._depends_on_sharding for x in runs)

    def restarts_shards(self, config: Config) -> bool:
        """Returns whether sharded workers change in number. What each device owned of the others' state then restarts."""
        return config.mesh.devices_of_worker > 1 and self.changes_workers(config)

    def restart_shards(self, opt_state: OptState) -> None:
        """Marks the optimizer's leaves that are sharded over the workers to start anew, if their shape in
        `opt_state` differs.

        Leaves with a whole copy for each worker stay, since those can be resized.
        """
        leaves, stored = self.leaves["opt_state"], self.stored_paths["opt_state"]
        for path, wanted in shapes(by_path(opt_state)).items():
            if self.workers:  # In rounds all else has a copy for each worker.
                is_shard = path.startswith(_OUTER_RESIDUAL)
            else:
                is_shard = not self.is_per_worker("opt_state", path)
            if is_shard and path in stored and leaves[path] != wanted:
                leaves[path] = wanted
                del stored[path]

    def is_per_worker(self, item: str, path: str) -> bool:
        """Returns whether a leaf's first axis has a copy for each worker, rather than a shard."""
        if self.workers:  # In rounds every leaf has.
            return True
        # Otherwise it has if it is named after a parameter, and has that one's shape after the first axis.
        shape, params = parse_shape(self.leaves[item].get(path, "")), self.leaves["params"].items()
        return any(path.endswith(f"/{p}") and shape[1:] == parse_shape(x) for p, x in params)

    def check_settings(self, config: Config) -> None:
        """Raises ValueError if other settings would give the same buffers another meaning, which no shape shows."""
        may_change: tuple[str, ...] = _MAY_CHANGE + _PAYLOAD
        if self.switches_bits(config):
            may_change += ("optimizer.dense",)  # bits allow only its default
        if config.optimizer.name != "scape":
            may_change += ("optimizer.rule",)
        # Sharded master weights may be stored divided by their decay, which fixes the leaves that decay.
        if not config.optimizer.sharded:
            may_change += ("optimizer.no_decay",)
        sections = ("model.",) if self.restarts_optimizer(config) else ("model.", "optimizer.", "outer.")
        if changes := describe_changes(self.settings, dotted(config), sections, may_change):
            raise ValueError(
                f"{self._name} was made with other settings (nothing was loaded), checkpoint -> now:"
                f"{_indent_lines(changes)}\n{_RESUME}"
            )

    def check_worker(self, worker: int | None) -> None:
        """Raises ValueError unless the run had this worker, and it had parameters of its own."""
        if worker is None or worker < self.workers:
            return
        if not self.workers:
            raise ValueError(
                f"checkpoint.parameters_worker {worker} does not apply to {self.run}, which did not train in rounds, so "
                "all its workers have the same parameters. Leave it out."
            )
        raise ValueError(
            f"checkpoint.parameters_worker must be in 0..{self.workers - 1}, got {worker}: {self.run} had {self.workers} "
            "workers. Leave it out for their mean."
        )


def _last(paths: Iterable[str], name: str) -> str:
    """Returns the last of the inner optimizer's paths that ends in `name`, or "". Its last count is the schedule's."""
    matches = [x for x in paths if x.rpartition("/")[2] == name and not x.startswith("outer/")]
    return matches[-1] if matches else ""


def _indent_lines(lines: list[str]) -> str:
    return "".join(f"\n  {line}" for line in lines)


def _is_valid_metadata(meta: Any) -> bool:
    """Returns whether checkpoint metadata has all required fields, with the right types."""
    if not isinstance(meta, Mapping) or not isinstance(meta.get("step"), int):
        return False
    if not all(isinstance(meta.get(name), Mapping) for name in ("config", "leaves", "data", "totals")):
        return False
    has_leaves = all(isinstance(meta["leaves"].get(name), Mapping) for name in (*_ITEMS, *meta["leaves"]))
    return has_leaves and all(isinstance(x, int | float) for x in meta["totals"].values())
