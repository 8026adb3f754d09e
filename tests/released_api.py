"""What programs can use of this project: public names with their parameters, settings, presets, commands and scripts.

    python -m tests.released_api        # adds today's to tests/released_api.json, after a release

`test_released_api.py` holds that all of it stays.
"""

import importlib
import inspect
import json
import pkgutil
from pathlib import Path
from typing import Any

from scape_gasloc._here import NAMES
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
    """Module -> name -> parameters; settings, presets, commands and scripts as lists."""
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
    return found | {
        "settings": sorted(dotted(Config())),
        "presets": sorted(PRESETS),
        "commands": sorted(NAMES.values()),
        "scripts": sorted(path for path in scripts if "/_" not in path),
    }


def joined(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """What either has; of parameters those of the newer."""
    whole = {}
    for key in sorted(old | new):
        a, b = old.get(key), new.get(key)
        whole[key] = (a | b if isinstance(a, dict) else sorted({*a, *b})) if a and b else a or b or {}
    return whole


if __name__ == "__main__":
    before = json.loads(FILE.read_text()) if FILE.exists() else {}
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in joined(before, surface()).items()]
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
