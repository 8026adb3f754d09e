"""Imports the packages `models` and `scripts`, unless another package has their name.

In site-packages they would shadow users' folders, so a wheel nests them (setup.py) and a .pth file imports this module.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

FOLDER = "_nested"
PACKAGES = ("models", "scripts")


class _Finder:
    @staticmethod
    def find_spec(
        fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in PACKAGES:
            return None
        return PathFinder.find_spec(fullname, [str(_checkout() or Path(__file__).with_name(FOLDER))])


def _checkout() -> Path | None:
    """Returns the checkout whose script is running. Its scripts find docs/ and examples/ by their own place."""
    script_folder = Path(sys.path[0] if sys.path else "").absolute()
    for folder in (script_folder, *script_folder.parents):
        if folder.name == "scripts" and (folder.parent / "scape_gasloc" / Path(__file__).name).is_file():
            return folder.parent
    return None


sys.meta_path.append(_Finder)
