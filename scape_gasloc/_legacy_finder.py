"""Legacy: imports the packages `models`, `training` and `scripts`, unless another package has their name.

In site-packages they would shadow users' folders, so a wheel nests them (setup.py) and a .pth file imports this module.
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
