"""Verifies checkpoints on all disks, and chooses the one from which hosts with separate disks resume.

Rank 0 commits a checkpoint last, and nobody prunes before that (`_writer`). So whenever a run is killed, all disks have the
newest checkpoint of rank 0, and at most one more. Otherwise a disk was damaged, replaced or added, or trained on alone.
"""

import contextlib
import functools
import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from _scape_common.hosts.texts import of_all
from scape_gasloc._files import Place
from scape_gasloc.checkpoint import _integrity, _parameters
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.checkpoint._stores import open_store
from scape_gasloc.distributed._peers import supervised_members

FOLLOWS = "follows"  # in the metadata on the disks that commit before rank 0: the step saved before, or -1
GENERATION = "generation"  # in the metadata, as is the next: the fields of `Save`
LINEAGE = "lineage"


class Save(NamedTuple):
    """Orders the checkpoints of a run on different disks. After a rewind, the later one has the lower step.

    Attributes:
      generation: one more than that of the newest checkpoint when the run last started.
      lineage: (generation, first of --hosts or "") of each start that no quorum kept from forking the run. These are the
        starts without --hosts, and those with another first one.
    """

    generation: int = 0
    step: int = -1
    is_final: bool = False
    lineage: list[Any] = []  # noqa: RUF012  # as it comes from JSON, with which it is compared

    def successor(self, first_host: str) -> dict[str, Any]:
        """Returns the metadata for the checkpoints of a trainer that starts from this one."""
        lineage = list(self.lineage)
        has_same_first_host = bool(first_host and lineage) and lineage[-1][1] == first_host
        if not has_same_first_host:
            lineage.append([self.generation + 1, first_host])
        return {GENERATION: self.generation + 1, LINEAGE: lineage}

    def has_forked_from(self, other: Save) -> bool:
        """Returns whether this checkpoint and `other` come from histories that have diverged, with neither an
        ancestor.

        Of two such checkpoints, it is true only for the one with the greater lineage, which a person has
        started anew.
        """
        # If `other` is an ancestor of this one, it has all of this one's starts up to its own generation.
        starts_until_other = [start for start in self.lineage if start[0] <= other.generation]
        return self.lineage > other.lineage and starts_until_other != other.lineage


def newest_save(folder: Place) -> Save:
    """Describes the newest checkpoint in RUN/checkpoints whose metadata can be read."""
    for step in reversed(open_store(folder).committed_steps()):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
            meta = _read_meta(folder / str(step))
            is_final = step == meta["config"]["run.steps"]
            return Save(int(meta.get(GENERATION, 0)), step, is_final, meta.get(LINEAGE, []))
    return Save()


def verify(saved: Place, disks: Disks, ranks: Sequence[int], parameters_only: bool) -> list[str]:
    """Returns for each rank the problem of a checkpoint on its disk, or "". All processes must call it.

    First, the `ranks` on this disk each verify a share of its files. Then the disk's primary process verifies again the
    shares that have failed.
    """

    def files_of(rank: int, names: list[str]) -> list[str]:
        """Returns the share of the checkpoint's files that `rank` verifies."""
        names = names[ranks.index(rank) :: len(ranks)]
        # If the metadata cannot be read, its checksum will tell. Sharded parameters are in the optimizer's state.
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
            if parameters_only and not _parameters.are_sharded(_read_meta(saved)):
                return [name for name in names if not name.startswith("opt_state/")]
        return names

    def damage(rank: int) -> str | None:
        return _integrity.find_damage(saved, functools.partial(files_of, rank))

    own_rank = jax.process_index()
    is_intact = own_rank in ranks and (saved / _integrity.FILE).is_file() and not damage(own_rank)
    verdicts = of_all("checksums", "passed" if is_intact else "")

    def first_problem() -> str:
        # A network file system may show files late to the other hosts, so only the primary can call them damaged.
        problems = (damage(rank) for rank in ranks if verdicts[rank] != "passed")
        return _integrity.why_unfinished(saved) or next(filter(None, problems), "")

    return disks.on_each(first_problem)


def require_first_is_newest(folder: Place, steps: Sequence[int], disks: Disks) -> None:
    """Raises ValueError if another disk has an intact checkpoint that is newer than all of rank 0's `steps`.

    One that rank 0 was about to commit when the run died does not count.
    """
    newest = max(steps, default=-1)

    def step_ahead() -> str:
        """Returns this disk's newest intact step after rank 0's, or -1, as a text for `on_each`."""
        later = [step for step in open_store(folder).committed_steps() if step > newest]
        for step in reversed(later):
            saved = folder / str(step)
            if _integrity.why_unfinished(saved) or _integrity.find_damage(saved):
                continue
            meta = _read_meta(saved)
            # It is harmless if it is the very next save after rank 0's newest: the run died between the two commits.
            was_interrupted = step == later[0] and "attempt" in meta and meta.get(FOLLOWS, newest) == newest
            return "-1" if was_interrupted else str(step)
        return "-1"

    ahead = [int(step) for step in disks.on_each(step_ahead)]
    if (step := max(ahead)) > newest:
        first_has = f"only reached step {newest}" if steps else "none"
        later = f"the checkpoints after step {newest}" if steps else "all checkpoints"
        raise ValueError(
            f"process {ahead.index(step)} has a checkpoint of step {step} in its folder of this run, but process 0 has "
            f"{first_has} (nothing was loaded or moved). To continue from step {step}, make that machine process 0 and the "
            f"coordinator. To give up these steps, move {later} out of the run's folder `{folder.name}` on that machine, "
            "and on any other that has them."
        )


class ResumeStep(NamedTuple):
    """Says from which checkpoint the hosts resume. At most one of the two lists has any ranks."""

    step: int
    receivers: list[int]  # the ranks that lack `step`, and get it over the network
    # The ranks that lack rank 0's newest checkpoint, so that `step` is an earlier one.
    lacking_newest: list[int]


def newest_common(
    folder: Place, steps: Sequence[int], disks: Disks, problems: Callable[[Place], list[str]]
) -> ResumeStep:
    """Chooses the checkpoint to resume from among rank 0's `steps`, of which the newest must be intact there.

    If some disks lack the newest, it goes back to one that is intact on all of them. It stays with the newest if that can
    be sent to them, or if there is no recent common one. `problems` gives each rank's damage of a checkpoint, or "".
    """
    newest = steps[-1]
    if not disks.are_separate:
        return ResumeStep(newest, receivers=[], lacking_newest=[])

    def compare_disks(step: int) -> tuple[str, list[int]]:
        """Returns the identity of rank 0's checkpoint, "" if damaged, and the ranks without an intact one that matches."""
        saved = folder / str(step)
        is_damaged = problems(saved)[jax.process_index()]
        identities = disks.on_each(lambda: "" if is_damaged else identity_of(_read_meta(saved)))
        return identities[0], [rank for rank, x in enumerate(identities) if not x or x != identities[0]]

    newest_identity, lacking_newest = compare_disks(newest)
    # It can be sent if it was saved to a single disk, which has all of it. With --hosts, those who lack it were away.
    can_be_sent = newest_identity.startswith("whole") or bool(supervised_members())
    if lacking_newest and not can_be_sent:
        for step in reversed(steps[:-1]):
            identity, lacking = compare_disks(step)
            is_of_earlier_start = identity not in ("", newest_identity)
            if is_of_earlier_start and step != steps[-2]:
                break  # A host that has been away since then must not take the run back that far.
            if not lacking:
                return ResumeStep(step, receivers=[], lacking_newest=lacking_newest)
    return ResumeStep(newest, receivers=lacking_newest, lacking_newest=[])


def identity_of(meta: Mapping[str, Any]) -> str:
    """Returns what tells a checkpoint from another run's of the same step, and is equal on all its disks."""
    return meta.get("attempt") or f"whole {zlib.crc32(json.dumps(meta).encode())}"


def _read_meta(saved: Place) -> Any:
    return json.loads((saved / _integrity.META).read_bytes())
