"""Gives the settings of a resumed run to a host that has no folder of it, since it is new or has lost its disk."""

import json
import os
from pathlib import Path

from _scape_common.hosts.consistency import describe_mismatches
from _scape_common.hosts.group import Flags, describe
from _scape_common.hosts.texts import broadcast_text
from scape_gasloc._files import Place
from scape_gasloc.config import Config, dotted, to_dict, update
from scape_gasloc.distributed._join import common_settings
from scape_gasloc.report import CONFIG_FILE


def lacks_run(folder: Place, flags: Flags) -> bool:
    """Returns whether this process must take the settings of the run in `folder` from rank 0."""
    is_missing = isinstance(folder, Path) and not (folder / CONFIG_FILE).is_file()
    return is_missing and describe(os.environ, flags).index > 0


def settings_of_first(own: Config | None) -> Config:
    """Broadcasts the settings of rank 0, before the devices start."""
    text = json.dumps(None if own is None else to_dict(own))
    return update(Config(), json.loads(broadcast_text("settings", text)))


def require_same_settings(first: Config, own: Config, flags: Flags) -> None:
    """Raises ValueError if this process's flags have changed the settings, which the rendezvous could not compare."""
    by_rank = {0: first, describe(os.environ, flags).index: own}
    if mismatches := describe_mismatches({rank: common_settings(dotted(x)) for rank, x in by_rank.items()}):
        raise ValueError(f"the processes differ in their settings:\n{mismatches}\nGive all the same command.")
