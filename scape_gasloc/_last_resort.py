"""Finds `models`, `training` and `scripts`, earlier names of ours, where no other package has them.

Projects of users have folders of these names, also without `__init__.py`, which ours in site-packages would hide. A wheel
keeps them in a folder of its own (setup.py), and Python imports this module at its start, by a .pth file.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

FOLDER = "_earlier"
PACKAGES = ("models", "training", "scripts")


class _Finder:
    @staticmethod
    def find_spec(
        fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in PACKAGES:
            return None
        return PathFinder.find_spec(fullname, [str(Path(__file__).with_name(FOLDER))])


sys.meta_path.append(_Finder)
