"""Replaces itself with the package of the same name in the folder scape_gasloc_libraries.

Python prefers a package to a module, so the copy of scape-gasloc wins if that is installed too. Unlike a .pth file alone,
this also works in a notebook that is already running, and after `pip install --target`.
"""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path

_spec = PathFinder.find_spec(__name__, [str(Path(__file__).with_name("scape_gasloc_libraries"))])
if _spec is None or _spec.loader is None:
    raise ImportError(f"the files of {__name__} are missing. Reinstall scape-gasloc-libraries.")
sys.modules[__name__] = module_from_spec(_spec)
_spec.loader.exec_module(sys.modules[__name__])
