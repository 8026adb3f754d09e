"""Shuffles the training sequences as a pure function of the batch number, so that processes need not communicate.

With one file, each epoch has a new order and leaves out the remainder that does not fill a global batch. With several files,
any few batches contain them by their shares; each file has its own epochs, and nothing is left out.
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from grain.experimental import index_shuffle
from numpy.typing import NDArray

_PERIOD = 2**20
"""The turns of the files repeat after this many sequences, so shares are rounded to 1 / `_PERIOD`."""

# Four rounds of the index shuffle mix a larger file unevenly.
_FEW_ROUNDS, _MORE_ROUNDS, _MAX_FOR_FEW = 4, 8, 1_500_000


class Cursor(NamedTuple):
    """Holds the endless order of one file's windows, and how many of them were read. It outlives a change of the batch."""

    seed: int
    epoch_size: int  # while the file's size is unknown, 0 for all of it, or -n for its largest multiple of n
    rounds: int
    read: int = 0

    def with_size(self, size: int) -> Cursor:
        """Returns the cursor for a file of `size` windows."""
        if self.epoch_size > 0:
            return self
        multiple = max(1, -self.epoch_size)
        return self._replace(epoch_size=size - size % multiple)


def new_cursors(sizes: Sequence[int], global_batch: int, seed: int) -> list[Cursor]:
    """Returns the cursors of files that nothing was read from."""
    # Epoch e is shuffled by seed + e. Without this step, neighbouring seeds would share orders.
    seeds = np.random.SeedSequence(seed).generate_state(len(sizes)).tolist()
    epochs = [sizes[0] // global_batch * global_batch] if len(sizes) == 1 else sizes
    rounds = [_FEW_ROUNDS if size <= _MAX_FOR_FEW else _MORE_ROUNDS for size in sizes]
    return list(map(Cursor, seeds, map(int, epochs), rounds, strict=True))


class Order:
    """Maps the number of a batch to its windows.

    `sizes` has the number of windows in each file, and `shares` are those of the `Mixture`. The other arguments are those
    of `make_loader`, where `near` is called `shuffle_near`. `cursors` are those of the files before batch `since`.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        shares: Sequence[float],
        global_batch: int,
        seed: int,
        near: int = 0,
        cursors: Sequence[Cursor] = (),
        since: int = 0,
    ):
        self._sizes, self._batch, self._near = list(sizes), global_batch, near
        self.cursors, self.since = list(cursors) or new_cursors(sizes, global_batch, seed), since
        self._file_of_slot, self._index_of_slot = _interleave_files(shares)
        self._slots_per_file = np.bincount(self._file_of_slot, minlength=len(sizes))

    def __call__(self, batch: int) -> tuple[NDArray[np.integer], NDArray[np.int64]]:
        """Returns the file of each row, and the window in that file."""
        rows = (batch - self.since) * self._batch + np.arange(self._batch)
        if len(self._sizes) > 1:
            # The files take regular turns, so without a shuffle all rows of a worker could come from the same file.
            rows = np.random.default_rng((*(x.seed for x in self.cursors), batch)).permutation(rows)
        # A fixed pattern of `_PERIOD` slots assigns the rows to the files, and repeats.
        period, slot = np.divmod(rows, _PERIOD)
        files = self._file_of_slot[slot]
        # For each row, count the windows that were read from its file before it.
        read_before = period * self._slots_per_file[files] + self._index_of_slot[slot]
        windows = map(self._window, files.tolist(), read_before.tolist(), strict=True)
        return files, np.fromiter(windows, np.int64, len(files))

    def cursors_before(self, batch: int) -> list[Cursor]:
        """Returns how far each file has been read when this batch begins."""
        periods, place = divmod((batch - self.since) * self._batch, _PERIOD)
        in_last_period = np.bincount(self._file_of_slot[:place], minlength=len(self._sizes))
        counts = periods * self._slots_per_file + in_last_period
        return [x._replace(read=x.read + int(n)) for x, n in zip(self.cursors, counts, strict=True)]

    def _window(self, file: int, number: int) -> int:
        """Returns the `number`th window that is read from a file after its cursor, counted over all epochs."""
        size, (seed, epoch_size, rounds, read) = self._sizes[file], self.cursors[file]
        epoch, position = divmod(read + number, epoch_size)
        if self._near:  # The file is read in order, and shuffled only within groups of that many windows.
            # An epoch leaves out `size - epoch_size` windows. This shift makes them other ones each time.
            position = (position + epoch * (size - epoch_size)) % size
            group, position = divmod(position, self._near)
            first = group * self._near
            permutation = _group_permutation(seed, epoch, group, min(self._near, size - first))
            return first + int(permutation[position])
        return index_shuffle(position, max_index=size - 1, seed=(seed + epoch) % 2**32, rounds=rounds)


@functools.lru_cache(maxsize=64)  # Neighbouring batches fall into the same few groups.
def _group_permutation(seed: int, epoch: int, group: int, size: int) -> NDArray[np.int64]:
    return np.random.default_rng((seed, epoch, group)).permutation(size)


def _interleave_files(shares: Sequence[float]) -> tuple[NDArray[np.int32], NDArray[np.int32]]:
    """Interleaves the files evenly, each at least once a period. Returns each slot's file and its index in that file."""
    counts = np.maximum(1, np.rint(np.asarray(shares) * _PERIOD).astype(int))
    counts[np.argmax(counts)] += _PERIOD - counts.sum()  # The largest share makes up for the rounding.
    index_in_file = np.concatenate([np.arange(count, dtype=np.int32) for count in counts])
    files = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
    # Each file's turns are spread evenly over [0, 1), and all are merged in that order.
    order = np.argsort((index_in_file + 0.5) / counts[files], kind="stable")
    return files[order], index_in_file[order]
