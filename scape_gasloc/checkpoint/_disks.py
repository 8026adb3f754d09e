"""Finds out which processes see the same run folder. A path does not tell, since each host may have its own there."""

import contextlib
import dataclasses
import functools
import secrets
from collections.abc import Callable
from pathlib import Path

import jax

from scape_gasloc._files import Place, write_atomically
from scape_gasloc.checkpoint._shared_fs import sees
from scape_gasloc.distributed._host_collectives import from_all, from_first, is_first


@dataclasses.dataclass(frozen=True)
class Disks:
    """Groups the processes by the disk on which they find the run's folder. By default all share one.

    Attributes:
      primaries: for each rank, the lowest rank on its disk, which locks, commits and prunes there.
    """

    primaries: tuple[int, ...] = ()

    @property
    def are_separate(self) -> bool:
        return any(self.primaries)

    @property
    def is_primary(self) -> bool:
        return self.ranks_with(jax.process_index())[0] == jax.process_index()

    @property
    def share(self) -> float:
        """Returns the share of the processes that are on this one's disk."""
        return len(self.ranks_with(jax.process_index())) / jax.process_count()

    def ranks_with(self, rank: int) -> list[int]:
        """Returns the ranks on the disk of `rank`, in order."""
        primaries = self.primaries or (0,) * jax.process_count()
        return [other for other, primary in enumerate(primaries) if primary == primaries[rank]]

    def on_each(self, make: Callable[[], str | None]) -> list[str]:
        """Calls `make` once on each disk, and returns for every rank the result of its disk. All raise if one does."""
        if not self.are_separate:
            return [from_first(make)] * jax.process_count()
        results = from_all(make if self.is_primary else lambda: None)
        return [results[primary] for primary in self.primaries]


def find_disks(folder: Place) -> Disks:
    """Finds out which processes share the run's folder, and makes the folder where a host has none.

    Each process writes a marker file, and belongs to the disk of the lowest rank whose marker it sees. All
    processes raise the same ValueError if one cannot write there, or sees another bucket.
    """
    if jax.process_count() == 1:
        return Disks()
    token, rank = from_first(lambda: secrets.token_hex(8)), jax.process_index()
    markers = [f".seen-{token}-{index}" for index in range(rank + 1)]
    write_marker = functools.partial(write_atomically, folder / markers[rank], b"")

    def probe() -> None:
        """Writes this rank's marker. A disk may be another than rank 0's, but a bucket must be the same."""
        try:
            # It waits first, since a network file system may not show the folder itself yet.
            sees_first_marker = sees(folder, markers[0])
            if sees_first_marker or isinstance(folder, Path):
                return write_marker()
            problem = "a file that process 0 wrote there does not appear"
        except OSError as error:
            problem = f"it cannot be written ({error})"
        if isinstance(folder, Path):
            raise ValueError(
                f"every host needs the folder {folder}, but {problem}. Name another --run.folder."
            )
        raise ValueError(
            f"all hosts must share the run's folder {folder}, but {problem}. Give all hosts the same endpoint, and keys "
            "that may write there."
        )

    def lowest_visible() -> str:
        return str(next((i for i in range(rank) if (folder / markers[i]).is_file()), rank))

    from_first(write_marker)
    try:
        from_all((lambda: None) if is_first() else probe)
        return Disks(tuple(map(int, from_all(lowest_visible))))
    finally:
        with contextlib.suppress(OSError):  # which must not hide why it could not be written
            (folder / markers[rank]).unlink()
