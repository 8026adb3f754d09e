"""Chooses the checkpoint from which hosts with separate disks resume.

Rank 0 commits a checkpoint last, and nobody prunes before that (`_writer`). So whenever a run is killed, all disks have the
newest checkpoint of rank 0. One lacks it only if it was damaged, replaced or added since.
"""

import functools
import json
import zlib
from collections.abc import Callable, Sequence
from typing import Any

from scape_gasloc._files import Place
from scape_gasloc.checkpoint import _integrity
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.distributed._consistency import numbered
from scape_gasloc.distributed._host_collectives import is_first


def newest_common(
    folder: Place, steps: Sequence[int], disks: Disks, note: Callable[[str], Any]
) -> tuple[int, list[int]]:
    """Returns the newest of `steps` that is intact on all disks, or else the newest, and the ranks that lack it.

    `steps` are those of rank 0, which has verified the last. That one is also taken if it was saved to a single disk.
    """
    lacking: dict[int, list[int]] = {}
    newest = steps[-1]
    for step in reversed(steps):
        is_verified = step == newest and is_first()
        saves = disks.on_each(functools.partial(_identify, folder / str(step), is_verified))
        lacking[step] = [rank for rank, save in enumerate(saves) if not save or save != saves[0]]
        if step == newest and (not lacking[step] or saves[0].startswith("whole")):
            break
        if not lacking[step]:
            note(
                f"the checkpoint of step {newest} is missing or damaged on the disk of {numbered(lacking[newest])}; "
                f"resuming from step {step} instead"
            )
            return step, []
    if lacking[newest]:
        note(
            f"no intact checkpoint of step {newest} for {numbered(lacking[newest])}: sending it over the network"
        )
    return newest, lacking[newest]


def _identify(saved: Place, is_verified: bool) -> str:
    """Returns what tells a checkpoint from another run's of the same step, or "" if it is missing or damaged."""
    if not is_verified and (not (saved / _integrity.FILE).is_file() or _integrity.damaged(saved)):
        return ""
    meta = (saved / _integrity.META).read_bytes()
    return json.loads(meta).get("attempt") or f"whole {zlib.crc32(meta)}"
