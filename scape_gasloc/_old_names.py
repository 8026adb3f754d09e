"""Import paths and names of earlier versions, which programs still use.

`training.tokenizer` is `scape_gasloc.data.tokenizer`: the same module under two names. What could be reached through a
module, because it used that itself, can still be.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# Packages that once had names of their own, which projects of users have too.
_PACKAGES = {"training": "scape_gasloc", "models": "scape_gasloc.models"}

# Room -> modules that once lay in `training` itself.
_ROOMS = {
    "simulate": "compiled_memory gpu_compiler",
    "train": "mesh method optimizers outer preflight rounds schedules simulated summary",
    "evaluate": "held_out lm_harness local_tasks trained",
    "checkpoint": "runs",
    "data": "corpus document_index token_file tokenizer",
    "config": "presets",
    "launch": "interface notebook workers",
    "report": "compare metrics progress",
    "distributed": "_group programs",
}
_NEW_PATHS = {
    f"training.{name}": f"scape_gasloc.{room}.{name}"
    for room, names in _ROOMS.items()
    for name in names.split()
}
_NEW_PATHS["training.mixture"] = "scape_gasloc.data._mixture"

# New path -> names that lie elsewhere now, and where.
_ELSEWHERE = {
    "scape_gasloc.checkpoint.runs": {
        "expand": "scape_gasloc._files",
        "from_first": "scape_gasloc.distributed._processes",
        "replace_atomically": "scape_gasloc._files",
    },
    "scape_gasloc.commands.compare": {"expand": "scape_gasloc._files"},
    "scape_gasloc.commands.pretrain": {
        "expand": "scape_gasloc._files",
        "FLAG": "scape_gasloc.evaluate.trained",
        "is_hf": "scape_gasloc.evaluate.trained",
        "prepare_devices": "scape_gasloc.train.mesh",
        "require_same": "scape_gasloc.distributed._processes",
        "start_from": "scape_gasloc.evaluate.trained",
    },
    "scape_gasloc.evaluate.trained": {"expand": "scape_gasloc._files"},
    "scape_gasloc.report": {"expand": "scape_gasloc._files"},
    "scape_gasloc.train.mesh": {"Config": "scape_gasloc.config", "division_of": "scape_gasloc.config"},
    "scape_gasloc.train.method": {"TYPE_CHECKING": "typing"},
    "scape_gasloc.train.preflight": {
        "MemoryEstimate": "scape_gasloc.train._memory",
        "amount": "scape_gasloc.report.progress",
        "available_bytes": "scape_gasloc._available_memory",
        "dotted": "scape_gasloc.config",
        "estimate_memory": "scape_gasloc.train._memory",
        "room_in_groups": "scape_gasloc._available_memory",
        "update": "scape_gasloc.config",
        "what_fits": "scape_gasloc.train._memory",
    },
    "scape_gasloc.train.rounds": {"TYPE_CHECKING": "typing"},
    "scape_gasloc.train.summary": {"TYPE_CHECKING": "typing"},
}


def new_path(path: str) -> str:
    """Today's import path of a module."""
    package, _, inside = path.partition(".")
    return _NEW_PATHS.get(path) or f"{_PACKAGES[package]}.{inside}"


class _Finder(MetaPathFinder, Loader):
    """Finds modules in our earlier packages, once `stand_in` was called; a user's own package may have the same name."""

    def __init__(self) -> None:
        self.packages: set[str] = set()

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, inside = fullname.partition(".")
        if not inside or package not in self.packages:
            return None
        found = importlib.util.find_spec(new_path(fullname))
        is_package = found is not None and found.submodule_search_locations is not None
        return found and ModuleSpec(fullname, self, origin=found.origin, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(new_path(spec.name))
        spec.loader_state = module.__spec__  # which the import system is about to replace
        return module

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state
        if not hasattr(module, "__getattr__"):
            module.__getattr__ = elsewhere(module.__name__)  # type: ignore[method-assign]

    def get_code(self, fullname: str) -> Any:
        """The code of a module that is started by `python -m`."""
        spec = importlib.util.find_spec(new_path(fullname))
        return spec.loader.get_code(spec.name)  # type: ignore[union-attr]


_finder = _Finder()


def stand_in(package: str) -> ModuleType:
    """Called by what is left of an earlier package: finds its modules from now on, and returns today's package."""
    _finder.packages.add(package)
    if _finder not in sys.meta_path:
        # Before Python's own finders, which would load today's files a second time.
        sys.meta_path.insert(0, _finder)
    return importlib.import_module(_PACKAGES[package])


def elsewhere(module: str, *others: str) -> Callable[[str], Any]:
    """`__getattr__` of a module: names that have moved, then those of `others`, modules beside it."""

    def find(name: str) -> Any:
        if name in _ELSEWHERE.get(module, {}):
            return getattr(importlib.import_module(_ELSEWHERE[module][name]), name)
        # `from scape_gasloc.data import tokenizer` asks for an attribute before it looks for a module.
        is_module = others and importlib.util.find_spec(f"{module}.{name}")
        for other in () if is_module or name.startswith("__") else others:
            found = importlib.import_module(f"{module}.{other}")
            if hasattr(found, name):
                return getattr(found, name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find
