"""What the manual's reference shows equals public_api.txt, so that no name changes unnoticed.

`python -m tests.test_public_api` rewrites that file. What it loses needs an upgrade step in CHANGELOG.md.
"""

import contextlib
import importlib
import inspect
import io
import re
from pathlib import Path
from unittest import mock

import gasloc_jax
import scape_jax
from scape_gasloc import models
from scape_gasloc._shell_commands import COMMANDS
from scape_gasloc.config import Config, dotted
from scape_gasloc.config.presets import PRESETS

FILE = Path(__file__).with_name("public_api.txt")


def signature(thing):
    """Returns the parameters of a function or class, with "=" after optional ones."""
    if not callable(thing):
        return ""
    parameters = inspect.signature(thing).parameters.values()
    return f"({', '.join(p.name + '=' * (p.default is not p.empty) for p in parameters)})"


def flags(command):
    module = importlib.import_module(f"scape_gasloc.{COMMANDS[command].module}")
    with (
        mock.patch("sys.argv", [command, "--help"]),
        contextlib.redirect_stdout(io.StringIO()) as printed,
        contextlib.suppress(SystemExit),
    ):
        module.command()
    return sorted(set(re.findall(r"(?m)^\W {0,2}(--\w[\w-]*)(?![\w.-])", printed.getvalue())))


def snapshot():
    lines = []
    for package in (scape_jax, gasloc_jax, models):
        for name in package.__all__:
            thing = getattr(package, name)
            lines.append(f"{package.__name__}.{name}{signature(thing)}")
            methods = vars(thing).items() if inspect.isclass(thing) else ()
            lines += [f"    .{k}{signature(x)}" for k, x in methods if k[0] != "_" and inspect.isfunction(x)]
    lines += [f"--{name}" for name in dotted(Config())] + [f"--config {name}" for name in PRESETS]
    return lines + [f"scape-gasloc {name} {' '.join(flags(name))}" for name in COMMANDS]


def test_the_names_are_those_of_the_snapshot():
    assert snapshot() == FILE.read_text().splitlines()


if __name__ == "__main__":
    FILE.write_text("\n".join(snapshot()) + "\n")
