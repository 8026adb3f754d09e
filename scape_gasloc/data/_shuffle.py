"""Shuffles the training sequences as a pure function of the batch number, so that processes need not communicate.

With one file, each epoch has a new order and leaves out the remainder that does not fill a global batch. With several files,
any few batches contain them by their shares; each file has its own epochs, and nothing is left out.
"""

import functools
from collections.abc import Sequence

import numpy as np
from grain.experimental import index_shuffle
from numpy.typing import NDArray

_PERIOD = 2**20
"""The turns of the files repeat after this many sequences, so shares are rounded to 1 / `_PERIOD`."""


class Order:
    """Maps the number of a batch to its windows.

    `sizes` has the number of windows in each file, and `shares` are those of the `Mixture`. The other arguments are those
    of `make_loader`, where `near` is called `shuffle_near`.
    """

    def __init__(
        self, sizes: Sequence[int], shares: Sequence[float], global_batch: int, seed: int, near: int = 0
    ):
        self._sizes, self._batch, self._near = list(sizes), global_batch, near
        # Epoch e is shuffled by seed + e. Without this step, neighbouring seeds would share orders.
        self._seeds = np.random.SeedSequence(seed).generate_state(len(sizes)).tolist()
        self._epoch_sizes = [sizes[0] // global_batch * global_batch] if len(sizes) == 1 else self._sizes
        self._turns, self._before = _interleave_files(shares)
        self._turns_per_period = np.bincount(self._turns, minlength=len(sizes))

    def __call__(self, batch: int) -> tuple[NDArray[np.integer], NDArray[np.int64]]:
        """Returns the file of each row, and the window in that file."""
        rows = np.arange(batch * self._batch, (batch + 1) * self._batch)
        if len(self._sizes) > 1:
            # Turns are regular: without a shuffle, all rows of a worker could come from the same file.
            rows = np.random.default_rng((*self._seeds, batch)).permutation(rows)
        period, place = np.divmod(rows, _PERIOD)
        files = self._turns[place]
        numbers = period * self._turns_per_period[files] + self._before[place]
        windows = map(self._window, files.tolist(), numbers.tolist())
        return files, np.fromiter(windows, np.int64, len(files))

    def _window(self, file: int, number: int) -> int:
        """Returns the `number`th window that is read from a file, counted over all epochs."""
        epoch, place = divmod(number, self._epoch_sizes[file])
        size, seed = self._sizes[file], self._seeds[file]
        if self._near:
            # The remainder that is left out moves on from epoch to epoch.
            place = (place + epoch * (size - self._epoch_sizes[file])) % size
            group, place = divmod(place, self._near)
            first = group * self._near
            return first + int(_group_permutation(seed, epoch, group, min(self._near, size - first))[place])
        return index_shuffle(place, max_index=size - 1, seed=(seed + epoch) % 2**32, rounds=4)


@functools.lru_cache(maxsize=64)  # Neighbouring batches fall into the same few groups.
def _group_permutation(seed: int, epoch: int, group: int, size: int) -> NDArray[np.int64]:
    return np.random.default_rng((seed, epoch, group)).permutation(size)


def _interleave_files(shares: Sequence[float]) -> tuple[NDArray[np.int32], NDArray[np.int32]]:
    """Interleaves the files evenly, each at least once a period. Returns each slot's file and its index in that file."""
    counts = np.maximum(1, np.rint(np.asarray(shares) * _PERIOD).astype(int))
    counts[np.argmax(counts)] += _PERIOD - counts.sum()
    before = np.concatenate([np.arange(count, dtype=np.int32) for count in counts])
    files = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
    order = np.argsort((before + 0.5) / counts[files], kind="stable")
    return files[order], before[order]
