"""Loads batches of token windows: a deterministic, resumable grain pipeline for training, and fixed ones for evaluation.

A token file of N tokens is cut into (N - 1) // L windows of L + 1 tokens. Neighbours share a token, the last target of one
and the first input of the next, so every token but the first is a target once per epoch. Each epoch reads the windows in a
new order and leaves out the remainder that does not fill a global batch, which is a different one each time.

The order depends only on the file, the length, the global batch and the seed. Workers, processes and prefetching
decide where and when a window is read, not which. Worker w reads the w-th block of rows of each global batch.
"""

import dataclasses
from collections.abc import Collection, Iterator
from typing import Any

import grain
import numpy as np
from numpy.typing import NDArray

from _scape_common.closing import Closing
from scape_gasloc.data._mixture import Mixture, mixture
from scape_gasloc.data._packing import RowLayout
from scape_gasloc.data._shuffle import Cursor, Order, new_cursors
from scape_gasloc.data.token_file import TokenFile

_PREFETCH_BATCHES = 4
_ENDLESS = 2**62

Batch = dict[str, np.ndarray]


def make_loader(
    tokens: TokenFile | Mixture,
    *,
    global_batch: int,
    length: int,
    seed: int,
    num_workers: int = 1,
    start_step: int = 0,
    process_index: int = 0,
    process_count: int = 1,
    shuffle_near: int = 0,
    end_of_text: int | None = None,
    padding: int = 0,
) -> BatchLoader:
    """Returns an endless iterator of `{"tokens": int32 (global_batch, length + 1)}`.

    Batches of files with prompts also have "weight", float32 (global_batch, length): 0 for the targets in a prompt, else 1.
    Their rows begin where a document begins.

    Args:
      tokens: the training data. Any few batches contain the files of a mixture by their shares.
      global_batch: the number of windows in a batch, for all workers together. A multiple of `num_workers`.
      length: the number of tokens in a window that the model reads. A window has one more, the last target.
      seed: determines the order. Any non-negative integer.
      num_workers: the number of data-parallel workers. Worker w gets the w-th of `num_workers` equal blocks of rows.
      start_step: skips this many batches.
      process_index: the number of this process. It reads only the `process_index`-th of `process_count` equal blocks of
        rows, those of its local workers.
      process_count: the number of processes that share the workers.
      shuffle_near: shuffles windows within groups of this many neighbours, for a disk or network that is slow to read out of
        order. 0 shuffles all of them.
      end_of_text: the token between documents. If given, batches have "documents", int32 (global_batch, length): the number
        of the document in its row to which each input token belongs. An end-of-text token belongs to the document after it,
        as it stands before a prompt.
      padding: further rows of "weight" 0, spread evenly, with which a batch divides over the workers.
    """
    rows = _process_rows(global_batch + padding, num_workers, process_index, process_count)
    text = mixture([tokens]) if isinstance(tokens, TokenFile) else tokens
    sizes = RowLayout(text.files, length, None).sizes(short_rows=False)
    # A file of a mixture may be small and repeat often. A single file must fill a batch.
    for file, windows in zip(text.files, sizes, strict=True):
        if windows < (global_batch if len(sizes) == 1 else 1):
            raise ValueError(
                f"training needs at least one global batch of {global_batch} sequences ({num_workers} workers x "
                f"{global_batch // num_workers}), got {windows} sequences of {length} + 1 tokens in the "
                f"{len(file)} tokens of {file.path}. Use a smaller batch or length, or more text."
            )
        if windows >= 2**32:
            raise ValueError(
                f"the shuffle takes fewer than 2**32 sequences, got {windows} in {file.path}. "
                "Use a longer length."
            )
    order = Order(sizes, text.shares, global_batch, seed, shuffle_near)
    # A saved position is valid only for the same identity.
    identity: dict[str, Any] = {"checksum": text.checksum, "count": len(text), "length": int(length)}
    identity |= {"global_batch": int(global_batch), "seed": int(seed)}
    if len(sizes) > 1:
        identity["shares"] = list(text.shares)
    if shuffle_near:
        identity["shuffle_near"] = shuffle_near
    return BatchLoader(text, order, identity, rows, end_of_text, start_step, padding)


class BatchLoader(Closing, Iterator[Batch]):
    """Iterates over training batches. To stop its threads early, close it or use it in a `with` statement."""

    def __init__(
        self,
        text: Mixture,
        order: Order,
        identity: dict[str, Any],
        rows: slice,
        end_of_text: int | None,
        start_step: int,
        padding: int = 0,
    ):
        """`identity` has the settings on which the order depends, and `rows` are this process's of each batch."""
        length = identity["length"]
        layout = RowLayout(text.files, length, end_of_text)
        self._identity, self._order, self._shares = identity, order, text.shares
        self._sizes = layout.sizes(short_rows=False)
        self.batches_per_epoch = sum(self._sizes) // identity["global_batch"]
        self._dropped: dict[str, Cursor] = {}  # of files that the run read before, which may come back
        source_rows, is_real = _spread_padding(rows, identity["global_batch"], padding)

        def read(batch: int) -> Batch:
            files, windows = self._order(batch)
            files, windows = files[source_rows], windows[source_rows]
            tokens = text.read_windows(files, layout.starts(files, windows), length + 1)
            masks = layout(tokens, files, windows)
            if padding:
                masks["weight"] = masks.get("weight", np.ones(length, np.float32)) * is_real[:, None]
            return {"tokens": tokens, **masks}

        # grain reads ahead. It only sees the numbers of the batches.
        dataset = grain.MapDataset.range(_ENDLESS).map(read)
        options = grain.ReadOptions(num_threads=1, prefetch_buffer_size=_PREFETCH_BATCHES)
        self._batches = iter(dataset.to_iter_dataset(options))
        self._step = 0
        self._seek(start_step)

    @property
    def step(self) -> int:
        """Returns the number of batches consumed so far, including those before `start_step`."""
        return self._step

    def epochs_after(self, batches: int) -> float:
        """Returns how often the file that repeats most will have been read after so many more batches."""
        return max(x.read / x.epoch_size for x in self._order.cursors_before(self._step + batches))

    def __next__(self) -> Batch:
        try:
            batch = next(self._batches)
        except BaseException:
            # Ctrl-C or a read error may come after grain took the batch from its queue and before it counted it. Seeking
            # restores the position after the last returned batch.
            self._seek(self._step)
            raise
        self._step += 1
        return batch

    def get_state(self) -> dict[str, Any]:
        """Returns the position after the last returned batch, whatever was read ahead, as plain JSON."""
        cursors = self._dropped | dict(zip(_file_keys(self._identity), self._order.cursors, strict=True))
        order = {"since": self._order.since, "files": {key: list(x) for key, x in cursors.items()}}
        return {"step": self._step, "data": dict(self._identity), "order": order}

    def set_state(self, state: dict[str, Any]) -> None:
        """Continues from a position that `get_state` returned, in this or another process.

        Workers and processes may differ. Data, length, global batch and seed must not.
        """
        self._go_on_from(state)

    def _go_on_from(self, state: dict[str, Any], may_change: Collection[str] = (), skip: int = 0) -> None:
        """Continues `skip` batches after the saved position `state`.

        The settings named in `may_change`, such as the files or the batch size, may differ from the saved ones. Each file
        then goes on with the first window that was not read from it.
        """
        self._check_position(state, may_change)
        step, saved, now = state["step"], state["data"], self._identity
        # An order is a cursor for each file, as of the batch `since` at which that order began.
        keys, since = _file_keys(now), state["order"]["since"]
        cursors = {key: Cursor(*x) for key, x in state["order"]["files"].items()}
        if saved != now:  # The new order starts where the old one has got to in each file.
            cursors, since = _cursors_reached(state), step
        # A file that was read before keeps its cursor, and a new one starts an order of its own.
        fresh = new_cursors(self._sizes, now["global_batch"], now["seed"] + since)
        files = zip(keys, fresh, self._sizes, strict=True)
        kept = [cursors.get(key, cursor).with_size(size) for key, cursor, size in files]
        self._dropped = {key: cursor for key, cursor in cursors.items() if key not in keys}
        near = now.get("shuffle_near", 0)
        self._order = Order(
            self._sizes, self._shares, now["global_batch"], now["seed"], near=near, cursors=kept, since=since
        )
        self._seek(step + skip)

    def _check_position(self, state: dict[str, Any], may_change: Collection[str]) -> None:
        """Raises ValueError if a saved position is malformed, or differs in a setting that is not in `may_change`."""
        step, saved, now = state.get("step"), state.get("data"), self._identity
        if not isinstance(step, int) or step < 0 or not isinstance(saved, dict):
            raise ValueError(
                f"the loader's saved position is malformed: its step is {step!r}, and its data are {saved!r}. Pass what "
                "get_state returned."
            )
        values = ((name, saved.get(name), now.get(name)) for name in sorted({*saved, *now} - {*may_change}))
        if changed := [f"{name} was {old!r}, is {new!r}" for name, old, new in values if old != new]:
            raise ValueError(
                "a data position is valid only for the data and settings it was saved with; "
                f"{'; '.join(changed)}. Resume with the saved settings, or start a new run."
            )

    def _go_on_after(self, state: dict[str, Any], skip: int) -> None:
        """Continues after the data that another run has read, given its loader's `state`, so that none is repeated.

        It does nothing if that run shuffled differently. If the two have no file in common, it only remembers that run's
        positions, for a later run that returns to those files.
        """
        saved, now = state["data"], self._identity
        is_same_order = all(saved.get(name) == now.get(name) for name in ("length", "seed", "shuffle_near"))
        if not is_same_order:
            return
        has_common_file = bool(state["order"]["files"].keys() & _file_keys(now))
        if has_common_file:
            self._go_on_from(state, ("global_batch", "shares", "checksum", "count"), skip)
        else:
            self._dropped = _cursors_reached(state)

    def _move(self, batches: int) -> None:
        """Moves by a number of batches. Before the start of the present order, it goes on from the epoch's end."""
        since = self._order.since
        offset = self._step + batches - since
        self._seek(since + (offset if offset >= 0 else offset % self.batches_per_epoch))

    def _seek(self, step: int) -> None:
        self._batches.set_state({"next_index": step})
        self._step = step

    def close(self) -> None:
        """Ends the threads. The loader cannot be read afterwards."""
        self._batches.close()


def _spread_padding(rows: slice, global_batch: int, padding: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns for these `rows` of a padded batch which row of the real batch each holds, and whether it counts.

    The `padding` further rows are spread evenly. Each is a copy of the real row after it, and must get no weight.
    """
    padded_rows, padded_batch = np.arange(rows.start, rows.stop), global_batch + padding
    source_rows = padded_rows * global_batch // padded_batch
    is_last_copy = (padded_rows + 1) * global_batch // padded_batch > source_rows
    return source_rows, is_last_copy


def _cursors_reached(state: dict[str, Any]) -> dict[str, Cursor]:
    """Returns how far a saved position is in each file that has been read, by the file's key."""
    saved, order = state["data"], state["order"]
    cursors = {key: Cursor(*x) for key, x in order["files"].items()}
    keys, shares = _file_keys(saved), saved.get("shares", [1.0])
    # This order only counts windows, for which the files' sizes and the seed do not matter.
    old_order = Order(
        [0] * len(keys),
        shares,
        saved["global_batch"],
        seed=0,
        cursors=[cursors[key] for key in keys],
        since=order["since"],
    )
    return cursors | dict(zip(keys, old_order.cursors_before(state["step"]), strict=True))


def _file_keys(identity: dict[str, Any]) -> list[str]:
    """Names the files of a mixture by their checksums, and numbers those that occur twice."""
    checksums = identity["checksum"].split()
    return [f"{x}-{checksums[:i].count(x)}" for i, x in enumerate(checksums)]


def eval_batches(
    tokens: TokenFile | Mixture,
    global_batch: int,
    length: int,
    max_batches: int | None = None,
    *,
    num_workers: int = 1,
    end_of_text: int | None = None,
    process_index: int = 0,
    process_count: int = 1,
) -> EvalBatches:
    """Returns the fixed batches of an evaluation, which are the same in each iteration.

    A batch is `{"tokens": int32 (global_batch, length + 1), "weight": float32 (global_batch, length)}`. The weight is 0 for
    padding and prompts, and 1 for other targets. In a mixture, weights are scaled so that each file counts by
    its share.

    Without `max_batches`, every token but the first is a target exactly once, also at the end: the weights sum to
    N - 1. With it, that many full batches are spread evenly over the file, or over the files of a mixture by their shares.
    """
    rows = _process_rows(global_batch, num_workers, process_index, process_count)
    text = mixture([tokens]) if isinstance(tokens, TokenFile) else tokens
    if max_batches is not None and max_batches < 1:
        raise ValueError(f"max_batches must be >= 1, got {max_batches}. Leave it out to use the whole file.")
    for file in text.files:
        if len(file) < 2:
            raise ValueError(
                f"evaluation needs at least 2 tokens (one to read, one to predict), got {len(file)} in "
                f"{file.path}. Use more held-out text."
            )
    return EvalBatches(text, global_batch, length, max_batches, rows, end_of_text)


@dataclasses.dataclass(frozen=True)
class EvalBatches:
    """Yields the same evaluation batches on every iteration."""

    text: Mixture
    global_batch: int
    length: int
    max_batches: int | None
    rows: slice
    end_of_text: int | None
    _counted_rows: int = 0  # of each of the `max_batches`, if they are not the batches that are yielded

    def _windows(self) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Returns the file and number of each window. With `max_batches`, each file gives its share, evenly spaced."""
        sizes = RowLayout(self.text.files, self.length, None).sizes(short_rows=True)
        counts = sizes
        if self.max_batches is not None:
            total = min(sum(sizes), self.max_batches * (self._counted_rows or self.global_batch))
            # Rounding the cumulative shares, and not each one, makes the counts add up to the total.
            ends = np.rint(np.cumsum(self.text.shares) * total).astype(int)
            counts = np.clip(np.diff(ends, prepend=0), 1, sizes).tolist()  # at least one, and at most all
        windows = [np.arange(k, dtype=np.int64) * n // k for n, k in zip(sizes, counts, strict=True)]
        return np.repeat(np.arange(len(sizes)), counts), np.concatenate(windows)

    def __len__(self) -> int:
        return -(-len(self._windows()[0]) // self.global_batch)

    def __iter__(self) -> Iterator[Batch]:
        """Yields this process's rows of each batch. A file's last window and the last batch are padded with weight 0."""
        all_files, all_windows = self._windows()
        layout = RowLayout(self.text.files, self.length, self.end_of_text)
        all_starts = layout.starts(all_files, all_windows)
        file_lengths = np.array([len(file) for file in self.text.files])
        # The weights make each file count by its share, however many of its targets are read.
        file_targets = np.bincount(
            all_files, np.minimum(self.length, file_lengths[all_files] - 1 - all_starts)
        )
        file_weights = np.asarray(self.text.shares) * file_targets.sum() / file_targets
        num_rows = self.rows.stop - self.rows.start
        for first in range(0, len(all_starts), self.global_batch):
            batch = slice(first, first + self.global_batch)
            files, windows, starts = (x[batch][self.rows] for x in (all_files, all_windows, all_starts))
            tokens = np.zeros((num_rows, self.length + 1), np.int32)
            weight = np.zeros((num_rows, self.length), np.float32)
            targets_per_row = np.minimum(self.length, file_lengths[files] - 1 - starts)
            # All full windows at once, then the short ones.
            for count in np.unique(targets_per_row).tolist():
                rows = np.flatnonzero(targets_per_row == count)
                tokens[rows, : count + 1] = self.text.read_windows(files[rows], starts[rows], count + 1)
                weight[rows, :count] = file_weights[files[rows], None]
            masks = layout(tokens, files, windows)
            yield {"tokens": tokens, **masks, "weight": weight * masks.get("weight", np.float32(1))}


def _process_rows(global_batch: int, num_workers: int, process_index: int, process_count: int) -> slice:
    """Returns the rows of a global batch that this process reads."""
    if global_batch % num_workers:
        raise ValueError(
            f"global_batch must be a multiple of the number of workers, got {global_batch} sequences for "
            f"{num_workers} workers. Use {max(1, global_batch // num_workers) * num_workers}."
        )
    if num_workers % process_count:
        raise ValueError(
            f"the number of workers must be a multiple of the number of processes, got {num_workers} "
            f"workers in {process_count} processes. Give every process the same number of workers."
        )
    size = global_batch // process_count
    return slice(process_index * size, (process_index + 1) * size)
