"""Saves and restores the full training state: parameters, optimizer state, data position and settings.

Orbax writes each array under a readable path ("layers/attention/query/kernel"), along with JSON metadata. A restore first
validates the metadata (`_load_metadata`), so an incompatible checkpoint is rejected before anything is loaded.
"""

import contextlib
import dataclasses
import functools
import json
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any

import jax

from _scape_common.hosts.consistency import format_ranks
from _scape_common.typing import OptState, Params
from scape_gasloc._buckets import BucketError, BucketPath
from scape_gasloc._files import Place, place, write_atomically
from scape_gasloc.checkpoint import _integrity, _parameters, _shared_fs
from scape_gasloc.checkpoint._common_step import FOLLOWS, newest_common, newest_save, verify
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.checkpoint._integrity import FILE as SUMS
from scape_gasloc.checkpoint._integrity import META, newest_intact, seal
from scape_gasloc.checkpoint._leaves import by_path, shapes, unflatten_like, zeros_of
from scape_gasloc.checkpoint._reader import Reader
from scape_gasloc.checkpoint._resize import Resize, keep_means, make_resize
from scape_gasloc.checkpoint._run_lock import LockedFolder
from scape_gasloc.checkpoint._saved import MEAN, Saved
from scape_gasloc.checkpoint._scattered import SHARDS, Scattered
from scape_gasloc.checkpoint._snapshot import copy_to_host, has_room_for_copies, without_replicas
from scape_gasloc.checkpoint._stores import copy_history, first_unused, open_store
from scape_gasloc.checkpoint._writer import NotWritten, Writer
from scape_gasloc.config import Config, dotted
from scape_gasloc.distributed._host_collectives import from_first, is_first
from scape_gasloc.distributed._peer_errors import lost_peer
from scape_gasloc.distributed._peers import first_of_hosts, supervised_members
from scape_gasloc.migrations import RUN_FORMAT
from scape_gasloc.report import CONFIG_FILE, metrics
from scape_jax._scape.migration import from_stored_layout, to_stored_layout

CHECKPOINT_FOLDER, DAMAGED_FOLDER, _REWOUND_FOLDER = "checkpoints", "damaged", "rewound"
_REPEAT = "repeat the command"


@dataclasses.dataclass(frozen=True)
class Restored:
    """Holds the contents of a restored checkpoint."""

    step: int
    params: Any
    opt_state: Any
    data_state: dict[str, Any]
    totals: dict[str, float]
    resume_note: str = ""  # a note on how the state was adapted, as to another number of workers
    config: Config = dataclasses.field(default_factory=Config)  # of the run that saved it


class Checkpoints:
    """Manages a run's checkpoints in FOLDER/checkpoints. Use it as a context manager.

    All processes must make the same calls. Rank 0 lists the folder for all, since others may see a stale listing.

    Args:
      folder: of the run, on a disk or in a bucket.
      keep, keep_every: the newest `keep` checkpoints stay, and the first from each multiple of a nonzero `keep_every` on.
      own: whether this run is the only writer, and so removes what is left of an unfinished save.
      locked: the folder's lock, from `runs.lock_run`. It knows whether the hosts have separate disks.
    """

    def __init__(
        self,
        folder: str | Place,
        *,
        keep: int = 2,
        keep_every: int = 0,
        own: bool = False,
        locked: LockedFolder | None = None,
    ):
        self.folder = place(folder).absolute() / CHECKPOINT_FOLDER
        if locked is not None:
            self.folder = locked.guard_writes(self.folder)
        self._store = open_store(self.folder)
        self._locked = locked
        self._disks = locked.disks if locked else Disks()
        # The ranks on a disk share the reading of checksums. Without the lock the disks are unknown, and rank 0 reads alone.
        are_disks_known = locked is not None or isinstance(self.folder, BucketPath)
        self._verifiers = self._disks.ranks_with(jax.process_index()) if are_disks_known else [0]
        self._not_on_this_disk: set[int] = set()
        self._was_scattered = False  # the restored checkpoint, over several disks
        self._disks.on_each(lambda: self._prepare_folder(own))
        if isinstance(self.folder, Path) and not is_first():  # A network file system may show it late.
            _shared_fs.wait_for_files(self.folder.parent, {CHECKPOINT_FOLDER: 0})
        self.steps: list[int] = []
        self._has_room = False  # for a copy of the state; once there was, it is not asked again
        self._writer = Writer(
            self.folder, lambda: self.steps, keep=keep, keep_every=keep_every, own=own, locked=locked
        )
        self.look()
        # This metadata orders the checkpoints of this start after the earlier ones.
        self._ancestry: dict[str, Any] = {}
        if own:
            text = from_first(lambda: json.dumps(newest_save(self.folder).successor(first_of_hosts())))
            self._ancestry = json.loads(text)

    def _prepare_folder(self, own: bool) -> None:
        if isinstance(self.folder, Path):
            self.folder.mkdir(parents=True, exist_ok=True)
        if own:
            self._store.remove_unfinished()

    def look(self) -> None:
        """Sets `steps` to those of the finished checkpoints in order. Later saves are added to it, and none is removed."""
        self.steps = json.loads(from_first(lambda: json.dumps(self._store.committed_steps())))

    def newest_whole(
        self,
        note: Callable[[str], Any],
        before: int | None = None,
        *,
        parameters_only: bool = False,
        only: int | None = None,
    ) -> int:
        """Returns the step of the newest intact checkpoint. `before` allows only earlier steps, and `only` just that one.

        The processes share the reading of its files, with `parameters_only` just of those that `restore_params` needs.
        `note` is called for each newer checkpoint that is damaged. With separate disks it prefers a recent one that all of
        them have. Otherwise it takes the first process's, and records if this disk lacks it.

        Raises:
          ValueError: there is none.
        """
        steps = [step for step in self.steps if (before is None or step < before) and only in (None, step)]
        check = functools.cache(lambda saved: verify(saved, self._disks, self._verifiers, parameters_only))
        # `check` gives one result for each disk, of which the first process's decides.
        newest, problems = newest_intact(self.folder, steps, lambda saved: check(saved)[0])
        step, receivers, lacking_newest = newest_common(
            self.folder, [x for x in steps if x <= newest], self._disks, check
        )
        if lacking_newest:
            problems.append(
                f"the checkpoint of step {newest} is missing or damaged on the disk of {format_ranks(lacking_newest)}"
            )
        for text in problems:
            note(f"{text}; resuming from step {step} instead")
        if receivers:
            note(
                f"no intact checkpoint of step {step} for {format_ranks(receivers)}: sending it over the network"
            )
        if jax.process_index() in receivers:
            self._not_on_this_disk.add(step)
        return step

    def go_on_from(self, step: int, note: Callable[[str], Any] = print) -> None:
        """Prepares the folder for resuming from `step`.

        It sets later checkpoints aside, and writes this one's checksums if it has none, as earlier versions could leave it.
        """
        self.set_aside(step, note)
        folder = self.folder / str(step)
        if is_first() and isinstance(folder, Path) and not (folder / SUMS).exists():
            with self._writer.explaining_errors():
                seal(folder)

    def set_aside(self, after: int, note: Callable[[str], Any] = print) -> None:
        """Moves checkpoints of later steps to FOLDER/damaged and tells `note`, since a resumed run saves them again."""
        damaged = self.folder.parent / DAMAGED_FOLDER
        self._set_aside(after, note, damaged, lambda step: first_unused(damaged, f"{step}-"))

    def _rewind(self, step: int, note: Callable[[str], Any]) -> None:
        """Makes all that comes after `step` a run of its own in FOLDER/rewound/N, so that the rewind can be undone."""
        assert self._locked is not None
        run, files = self.folder.parent, self._locked.files

        def next_folder_number() -> str:
            """Returns the N of the folder, or "" if nothing comes after `step`."""
            has_more = self.steps[-1] > step or metrics._goes_beyond(files, step)
            return first_unused(run / _REWOUND_FOLDER).name if has_more else ""

        def copy_run() -> None:
            copy_history(files, aside, sys.maxsize)  # all of the metrics
            # Without a later checkpoint the undo needs this one, which the run is going to prune.
            if self._store.committed_steps()[-1:] == [step]:
                open_store(aside / CHECKPOINT_FOLDER).copy_in(self.folder / str(step), step)
            write_atomically(aside / CONFIG_FILE, (files / CONFIG_FILE).read_bytes())

        number = from_first(next_folder_number)
        if not number:
            return
        aside = run / _REWOUND_FOLDER / number
        with self._writer.explaining_errors(then=_REPEAT):  # A resume would go on without the rewind.
            self._disks.on_each(copy_run)
        self._set_aside(step, note, aside, lambda later: aside / CHECKPOINT_FOLDER / str(later))

    def _set_aside(
        self, after: int, note: Callable[[str], Any], aside: Place, target: Callable[[int], Place]
    ) -> None:
        """Moves the checkpoints after step `after` to their `target` in `aside` on every disk, and out of `steps`."""
        # With separate disks, another one may have later steps than those that rank 0 has listed.
        if not self._disks.are_separate and all(step <= after for step in self.steps):
            return

        def move() -> str:
            # If this disk lacks an intact copy of the resumed checkpoint, its checkpoints may be another run's, and are
            # all moved so that none is pruned. With --hosts, the earlier ones are this run's, and stay.
            first = after + 1
            if after in self._not_on_this_disk:
                first = after if supervised_members() else 0
            steps = [x for x in self._store.committed_steps() if x >= first]
            for step in steps:
                self._store.move(step, target(step))
            if not steps:
                return ""
            noun = "checkpoints" if len(steps) > 1 else "checkpoint"
            disk = f" on the disk of process {jax.process_index()}" if self._disks.are_separate else ""
            return f"moved {noun} {', '.join(map(str, steps))} to {aside}{disk}"

        with self._writer.explaining_errors(then=_REPEAT):
            moves = self._disks.on_each(move)
        for text in filter(None, dict.fromkeys(moves)):  # The ranks of a disk have the same message.
            note(text)
        self.steps = [step for step in self.steps if step <= after]

    def save(
        self,
        step: int,
        params: Params,
        opt_state: OptState,
        *,
        config: Config,
        data_state: Mapping[str, Any],
        totals: Mapping[str, float],
        also_keep: Collection[int] = (),
        mean: Callable[[], Params] | None = None,
    ) -> None:
        """Starts to write the state after `step` steps. Returns once the arrays are copied, so that they may be donated.

        Where memory is too short for the copy, it returns once they are written. The checkpoints of the steps in `also_keep`
        are not removed for this one. At the end of a run in rounds, `mean` computes the workers' mean parameters. Separate
        disks each get a copy, since none of them has all workers.

        Raises:
          NotWritten: this checkpoint or the one before cannot be written.
        """
        # The last checkpoint is written again if the hosts may have changed since, so that each of them has the result.
        must_rewrite = step == config.run.steps and (self._disks.are_separate or self._was_scattered)
        if step in self.steps and not (must_rewrite and isinstance(self.folder, Path)):
            return  # the same state is already there: a signal right after a regular save
        arrays = {"params": by_path(params), "opt_state": by_path(opt_state)}
        if mean and self._disks.are_separate:
            arrays[MEAN] = by_path(mean())
        meta = {
            "format": RUN_FORMAT,
            "step": step,
            "config": dotted(config),
            "leaves": {item: shapes(leaves) for item, leaves in arrays.items()},
            "data": dict(data_state),
            "totals": dict(totals),
            "processes": jax.process_count(),
            **self._ancestry,
        }
        if self._disks.are_separate:
            meta[FOLLOWS] = None if is_first() else max(self.steps, default=-1)
        self._writer.wait()  # for the save before, so that only one copy of the state is held
        leaves = [x for item in arrays.values() for x in item.values()]
        self._has_room = self._has_room or has_room_for_copies(leaves)
        to_write = copy_to_host if self._has_room else without_replicas
        sources = {name: to_write(item) for name, item in arrays.items()}
        self._writer.begin(step, sources, meta, also_keep)
        self.steps = sorted({*self.steps, step})
        if not self._has_room:
            self._writer.wait()

    def wait(self) -> None:
        """Returns once everything saved is on disk, with its checksums. Raises NotWritten."""
        self._writer.wait()

    def check_written(self) -> None:
        """Raises NotWritten if a save has failed or is bound to. Does not block."""
        self._writer.check()

    def restore(
        self,
        params: Params,
        opt_state: OptState,
        config: Config,
        step: int | None = None,
        resize: Resize | None = None,
        init: Callable[[], OptState] | None = None,
    ) -> Restored:
        """Restores the state at `step` (default: the newest), with the shapes and shardings of the given trees.

        Args:
          params, opt_state: arrays, or jax.ShapeDtypeStruct with shardings; only their shapes are read.
          config: settings of the run at hand.
          step: one of `steps`.
          resize: turns (params, opt_state) of the saved number of workers into those of the given trees. Without it another
            number of workers is refused.
          init: returns a new optimizer state, for the leaves that were on a lost disk or that new settings add. Without
            it such a checkpoint is refused.

        Raises:
          ValueError: the checkpoint does not fit; then nothing is allocated.
        """
        saved, wanted = self._load_metadata(step), {"params": params, "opt_state": opt_state}
        # `stored_rule` marks a legacy layout of SCAPE's state, which is read unchanged and converted afterwards.
        stored_rule = None if saved.restarts_optimizer(config) else saved.meta.get("stored_rule")
        if stored_rule:
            wanted["opt_state"], resize, init = to_stored_layout(opt_state, stored_rule), None, None
        # For sharded workers, only the leaves with a copy per worker are resized. `_validate` lets the others restart.
        if resize and saved.restarts_shards(config) and not saved.workers:
            resize = keep_means(opt_state)
        to_resize = self._validate(saved, wanted, config, resize)
        reader = self._open(saved, replaces=True)
        reader.require_params()
        self._was_scattered = SHARDS in saved.meta
        restarted = reader.restarted_leaves(init)  # first, so that two whole states are never in memory
        to_read, convert = make_resize(resize, to_resize, wanted) if resize and to_resize else (wanted, None)
        # Restarted leaves are not read. A resize gets zeros of the saved shapes for them, which are replaced afterwards.
        not_read = {
            "params": {},
            "opt_state": zeros_of(to_read["opt_state"], restarted) if convert else restarted,
        }
        with self._explain_read_errors(saved.step):
            restored = {item: reader.read(item, tree, not_read[item]) for item, tree in to_read.items()}
        notes = saved.change_notes(config) + reader.loss_notes()
        if stored_rule:
            restored["opt_state"] = from_stored_layout(restored["opt_state"], opt_state)
        if convert:
            restored = convert(restored)
            restored["opt_state"] = unflatten_like(opt_state, by_path(restored["opt_state"]) | restarted)
            if saved.changes_workers(config):
                notes.append(saved.resize_note(config))
        if saved.restarts_optimizer(config) and config.optimizer.name == "scape":
            restored["opt_state"] = self._with_saved_momentum(saved.step, params, restored["opt_state"])
        return Restored(
            step=saved.step,
            **restored,
            data_state=saved.meta["data"],
            totals=saved.totals,
            resume_note="\n".join(notes),
            config=saved.config,
        )

    def _with_saved_momentum(self, step: int, params: Params, opt_state: OptState) -> OptState:
        """Returns a new state of SCAPE with the first moment of the optimizer that saved checkpoint `step`."""
        with self._explain_read_errors(step):
            # The metadata is read anew, since `_validate` has replaced its leaves by those of the new optimizer.
            return self._open(self._load_metadata(step)).carry_momentum(params, opt_state)

    def _validate(
        self, saved: Saved, wanted: Mapping[str, Any], config: Config, resize: Resize | None
    ) -> dict[str, Any] | None:
        """Adapts the metadata `saved` to the settings that may change, and raises ValueError unless it then
        fits `wanted`.

        `wanted` has this run's abstract params and opt_state. If the state must go through `resize`, this
        returns those trees with the saved shapes, and otherwise None.
        """
        if saved.restarts_optimizer(config):
            saved.restart_optimizer(wanted["opt_state"])
        elif saved.switches_bits(config):
            saved.switch_bits(wanted["opt_state"], config)
        if saved.switches_residual(config):
            saved.switch_payload(wanted["opt_state"], config)
        saved.match_scalars(wanted["opt_state"])
        saved.check_sharding(config)
        if resize and saved.restarts_shards(config):
            saved.restart_shards(wanted["opt_state"])
        to_resize = saved.trees_to_resize(wanted, config) if resize else None
        resized = None
        if resize and to_resize:  # The leaves are then checked as they will be after the resize.
            resized = dict(zip(to_resize, jax.eval_shape(resize, *to_resize.values()), strict=True))
        saved.check_leaves(wanted, config, resized)
        saved.check_settings(config)
        return to_resize

    def restore_params(self, params: Params, config: Config, step: int | None = None) -> Any:
        """Restores only the parameters, with the shapes and shardings of `params`.

        From a run in rounds they are those of `checkpoint.parameters_worker`, or by default the workers'
        mean.
        """
        saved = self._load_metadata(step)
        saved.check_worker(config.checkpoint.parameters_worker)
        reader = self._open(saved)
        if not saved.has_mean_for(config):
            reader.require_params(config.checkpoint.parameters_worker)

        def read(item: str, leaves: dict[str, Any], workers: range | None) -> dict[str, Any]:
            with self._explain_read_errors(saved.step):
                return reader.read(item, leaves, given={}, workers=workers)

        return _parameters.restore(saved, read, params, config)

    def describe_params(self, config: Config, step: int | None = None) -> str:
        """Says which parameters `restore_params` takes."""
        return _parameters.describe_source(self._load_metadata(step), config)

    def read_meta(self, step: int | None = None) -> dict[str, Any]:
        """Returns a checkpoint's metadata: step, config, leaves, data and totals."""
        return self._load_metadata(step).meta

    def _load_metadata(self, step: int | None) -> Saved:
        """Reads the metadata of `step`, by default the newest. Raises ValueError if it is missing or unreadable."""
        if not self.steps:
            raise ValueError(
                f"there is no checkpoint in {self.folder}. Name a run that has saved one, or start a new run."
            )
        if step is not None and step not in self.steps:
            raise ValueError(
                f"no checkpoint of step {step} in {self.folder}, which holds {self.steps}. Use one."
            )
        step = max(self.steps) if step is None else step
        folder = self.folder / str(step)
        with self._explain_read_errors(step):
            if self._disks.are_separate:  # This disk may lack the step, so all take rank 0's metadata.
                return Saved(self.folder, step, json.loads(from_first((folder / META).read_text)))
            if isinstance(folder, Path) and not is_first():
                _wait_until_visible(folder)
            meta = json.loads((folder / META).read_bytes())
        return Saved(self.folder, step, meta)

    def _open(self, saved: Saved, replaces: bool = False) -> Reader:
        """Returns a reader, which fetches shards from the other processes if this one may not see all of them."""
        if not self._disks.are_separate and SHARDS not in saved.meta:
            return Reader(saved, None)
        own = None if saved.step in self._not_on_this_disk else json.loads((saved.folder / META).read_bytes())
        return Reader(saved, Scattered(saved.meta["leaves"], own), replaces)

    @contextlib.contextmanager
    def _explain_read_errors(self, step: int) -> Iterator[None]:
        """Turns errors that name files deep inside a checkpoint into a clear one."""
        try:
            yield
        except BucketError:
            raise
        except Exception as error:  # a damaged file can make the layers below raise anything
            if self._disks.are_separate and lost_peer(error):
                raise
            others = [other for other in self.steps if other != step]
            advice = "There is no other one."
            if others:
                advice = f"Move that folder away to resume from step {others[-1]}."
            raise ValueError(
                f"the checkpoint in {self.folder / str(step)} cannot be read (nothing was loaded): "
                f"{str(error).splitlines()[0][:300]}. {advice}"
            ) from error

    def close(self) -> None:
        self._writer.close()

    def __enter__(self) -> Checkpoints:
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is None:
            self.wait()
        if not isinstance(error, NotWritten):  # a save that failed may never end
            self.close()


def finished_steps(folder: Place) -> list[int]:
    """Returns the steps of a run's committed checkpoints."""
    return open_store(folder / CHECKPOINT_FOLDER).committed_steps()


def _wait_until_visible(folder: Path) -> None:
    """Waits until this host sees the files of a checkpoint that the first process has found."""
    missing = _shared_fs.wait_for_files(folder, {META: 1})  # at least one byte
    if missing is None:
        sizes = {name: size for name, (size, _) in _integrity.read_checksums(folder).items()}
        missing = _shared_fs.wait_for_files(folder, sizes)
    if missing is not None:
        raise FileNotFoundError(f"process {jax.process_index()} does not see {missing}")
