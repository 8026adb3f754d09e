"""Parses a command's flags, runs it, and reports its errors in one line."""

import dataclasses
import io
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import tyro

from scape_gasloc._broken_pipe import until_closed
from scape_gasloc._files import on_disk, place
from scape_gasloc._shell_commands import here
from scape_gasloc.commands._flag_values import respell_values
from scape_gasloc.data._hub import is_hub_name

_MODELS = ("models", "folder", "run")  # fields that take a name on the hub


def run(main: Callable[[Any], Any], settings: type, description: str | None) -> Any:
    """Calls `main` with the settings of the command line, and returns its result.

    Exits with 2 after a ValueError, an OSError or a missing extra, with 130 after Ctrl-C, and with 141 for a closed pipe.
    """
    print_anywhere()
    arguments = respell_values(settings, sys.argv[1:])
    description = here(description) if description else description
    try:
        with until_closed():
            given: Any = tyro.cli(settings, args=arguments, prog=program(), description=description)
            return main(with_paths(given))
    except (ValueError, OSError, ImportError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        print("\nstopped", file=sys.stderr)
        sys.exit(130)


def program() -> str:
    """Returns the command's name for usage messages."""
    return Path(sys.argv[0]).name


def print_anywhere() -> None:
    """Replaces characters that stdout cannot encode instead of raising, as terminals and Windows files may require."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # the output of a notebook takes every character
        sys.stdout.reconfigure(errors="replace")


def with_paths(settings: Any) -> Any:
    """Expands ~ in paths, which a shell leaves as it is in --out=~/here, and refuses buckets where they cannot be used.

    The settings' `in_buckets` names the fields that may be in one. These stay of the type Path, and go through `place`.
    """

    typed = [word.split("=", 1)[-1] if word.startswith("--") else word for word in sys.argv]
    # A Path has one slash where two were typed, so that an address looks like a folder. The command line still has both.
    addresses = [word for word in typed if "://" in word]

    def resolve_path(given: Path, name: str) -> Path:
        path = next((word for word in addresses if Path(word) == given), str(given))
        # A Path drops a leading ./, without which a missing folder would pass for a name on the hub.
        had_dot_slash = any(word.startswith("./") and Path(word) == given for word in typed)
        if had_dot_slash and name in _MODELS and is_hub_name(path):
            return given.absolute()
        if name in getattr(settings, "in_buckets", ()):
            return Path(str(place(path)))
        return on_disk(path, f"--{name.replace('_', '-')}")

    changed: dict[str, Any] = {}
    for field in dataclasses.fields(settings):
        value = getattr(settings, field.name)
        if isinstance(value, Path):
            changed[field.name] = resolve_path(value, field.name)
        elif isinstance(value, tuple) and any(isinstance(item, Path) for item in value):
            changed[field.name] = tuple(resolve_path(item, field.name) for item in value)
    return dataclasses.replace(settings, **changed)
