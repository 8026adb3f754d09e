"""What programs can use of this project: public names with their parameters, settings, presets, commands and scripts.

    python -m tests.released_api        # adds today's to tests/released_api.json, after a release

`test_released_api.py` checks that all of it stays. The command only adds: never delete from the file.
"""

import importlib
import inspect
import json
import pkgutil
from pathlib import Path
from typing import Any

from scape_gasloc._shell_commands import NAMES
from tests.released_scripts import script_interface
from training.config import Config, dotted
from training.config.presets import PRESETS

ROOT = Path(__file__).resolve().parents[1]
FILE = Path(__file__).with_suffix(".json")
PACKAGES = ("scape_jax", "gasloc_jax", "pallas_kernels", "scape_gasloc")


def parameters(thing: Any) -> list[str] | None:
    """Names of parameters, with "=" where one may be left out; None for what cannot be called."""
    if not callable(thing):
        return None
    try:
        found = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError):
        return []
    may_miss = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return [p.name + ("=" if p.default is not p.empty or p.kind in may_miss else "") for p in found]


def names_of(module: str) -> dict[str, list[str] | None]:
    """Public names of a module that are its package's, and public methods of its classes."""
    loaded = importlib.import_module(module)
    listed = getattr(loaded, "__all__", None)
    found = {}
    for name in listed or [name for name in vars(loaded) if not name.startswith("_")]:
        thing = getattr(loaded, name)
        ours = listed or name.isupper() or getattr(thing, "__module__", "").startswith(module.split(".")[0])
        if inspect.ismodule(thing) or not ours or name == "TYPE_CHECKING":
            continue
        found[name] = parameters(thing)
        if inspect.isclass(thing):
            methods = [
                key for key in vars(thing) if not key.startswith("_") and callable(getattr(thing, key))
            ]
            found |= {f"{name}.{key}": parameters(getattr(thing, key)) for key in methods}
    return found


def surface() -> dict[str, Any]:
    """Maps modules to names and parameters, and scripts to flags and names; lists settings, presets and commands."""
    modules = list(PACKAGES)
    for package in PACKAGES:
        paths = importlib.import_module(package).__path__
        modules += [m.name for m in pkgutil.walk_packages(paths, f"{package}.") if "._" not in m.name]
    found: dict[str, Any] = {}
    for module in modules:
        try:
            found[module] = names_of(module)
        except ImportError:  # of an extra that is not installed
            continue
    scripts = [path.relative_to(ROOT).as_posix() for path in (ROOT / "scripts").rglob("*.py")]
    scripts = sorted(path for path in scripts if "/_" not in path)
    found |= {path: script_interface(ROOT, path) for path in scripts}
    examples = [path.relative_to(ROOT).as_posix() for path in (ROOT / "examples").glob("*.py")]
    return found | {
        "settings": sorted(dotted(Config())),
        "presets": sorted(PRESETS),
        "commands": sorted(NAMES.values()),
        "scripts": sorted(scripts + examples),
    }


def merge(old: Any, new: Any) -> Any:
    """Returns the union of two records at every depth, down to the parameters of a function."""
    if old is None or new is None:
        return new if old is None else old
    if isinstance(old, dict):
        return {key: merge(old.get(key), new.get(key)) for key in old | new}
    return list(dict.fromkeys([*old, *new]))


def add_to_record(new: dict[str, Any]) -> None:
    """Merges `new` into released_api.json."""
    record = merge(json.loads(FILE.read_text()), new)
    lines = [f"{json.dumps(key)}: {json.dumps(record[key])}" for key in sorted(record)]
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    add_to_record(surface())
