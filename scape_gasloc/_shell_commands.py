"""Formats shell commands for messages, so that they also work without an activated environment."""

import importlib
import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any, NamedTuple


class Command(NamedTuple):
    """Holds a command's file in scripts/, its module in this package, and its line in --help."""

    script: str
    module: str
    summary: str


COMMANDS = {
    "train": Command("pretrain", "commands.pretrain", "trains a language model, or resumes a run"),
    "prepare": Command("prepare_data", "commands.prepare_data", "makes token files from your text"),
    "generate": Command("generate", "commands.generate", "writes text with a trained model"),
    "evaluate": Command("evaluate", "commands.evaluate", "scores trained models"),
    "export": Command("export_hf", "commands.export_hf", "saves a trained model for transformers"),
    "import": Command(
        "import_hf", "commands.import_hf", "checks a model of transformers and prints the command to train it"
    ),
    "plan": Command("plan", "commands.plan", "predicts time and memory of a run before it starts"),
    "compare": Command("compare", "commands.compare", "shows several runs in one table and plot"),
    "launch": Command(
        "launch_local", "commands.launch_local", "runs a command in several workers on this machine"
    ),
    "swarm": Command(
        "swarm", "swarm.command", "shows the members of a running swarm, or exports their mean model"
    ),
}
NAMES = {command.script: name for name, command in COMMANDS.items()}
_CHECKOUT = Path(__file__).resolve().parents[1]


def here(text: str) -> str:
    """Turns commands, written as for an activated environment in a checkout, into those that the user can type."""
    installed = shutil.which("scape-gasloc")
    # The program in PATH may be missing, or belong to another environment.
    if installed is None or Path(installed).parent != Path(sys.executable).parent:
        program = rf"\bscape-gasloc(?= ({'|'.join(COMMANDS)})\b)"
        text = re.sub(program, lambda _: f"{_python_command()} -m scape_gasloc", text)
    if (_CHECKOUT / "scripts").is_dir() and Path.cwd() == _CHECKOUT:
        return text
    # Outside the checkout, an extra is installed by the package's name.
    return re.sub(r'-c constraints\.txt -e "\.\[(\w+)\]"', r'"scape-gasloc[\1]"', text)


def quote_path(path: object) -> str:
    """Shell-quotes a path, making sure that it does not look like a flag."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith("-") else text)


def install(extra: str) -> str:
    """Returns the pip command that installs an extra."""
    return here(f'pip install -c constraints.txt -e ".[{extra}]"')


def import_extra(module: str, extra: str, user: str) -> Any:
    """Imports an optional package, or says how to install it. `user` is what needs it, in the plural."""
    try:
        importlib.import_module(module.partition(".")[0])
        return importlib.import_module(module)
    except ImportError as error:
        raise ImportError(
            f"{user} need the package {module}, which is not installed: {install(extra)}"
        ) from error


def _python_command() -> str:
    """Returns the shortest shell command that starts this interpreter, which need not be `python`."""
    if sys.executable == shutil.which("python"):
        return "python"
    return quote_path(sys.executable.removeprefix(os.path.join(os.getcwd(), "")) or "python")


def sanitize(text: str) -> str:
    """Escapes control characters, including newlines, so that untrusted text is safe to print."""
    return "".join(x if x.isprintable() else repr(x)[1:-1] for x in text)
