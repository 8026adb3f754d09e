"""Formats shell commands for messages, so that they also work without an activated environment."""

import importlib
import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any

# File in scripts/ -> the command's name after `scape-gasloc`.
NAMES = {
    "pretrain": "train",
    "prepare_data": "prepare",
    "generate": "generate",
    "evaluate": "evaluate",
    "export_hf": "export",
    "import_hf": "import",
    "plan": "plan",
    "compare": "compare",
    "launch_local": "launch",
    "swarm": "swarm",
}
SUMMARIES = {
    "train": "trains a language model, or resumes a run",
    "prepare": "makes token files from your text",
    "generate": "writes text with a trained model",
    "evaluate": "scores trained models",
    "export": "saves a trained model for transformers",
    "import": "checks a model of transformers and prints the command to train it",
    "plan": "predicts time and memory of a run before it starts",
    "compare": "shows several runs in one table and plot",
    "launch": "runs a command in several workers on this machine",
    "swarm": "shows the members of a running swarm, or exports their mean model",
}
_CHECKOUT = Path(__file__).resolve().parents[1]


def here(text: str) -> str:
    """Turns commands, written as for an activated environment in a checkout, into those that the user can type."""
    installed = shutil.which("scape-gasloc")
    if installed is None or Path(installed).parent != Path(sys.executable).parent:
        program = rf"\bscape-gasloc(?= ({'|'.join(NAMES.values())})\b)"
        text = re.sub(program, lambda _: f"{_python_command()} -m scape_gasloc", text)
    if (_CHECKOUT / "scripts").is_dir() and Path.cwd() == _CHECKOUT:
        return text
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
