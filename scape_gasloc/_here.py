"""Commands of messages, as they work where the user is: `scape-gasloc` is in PATH only in an activated environment."""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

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
_CHECKOUT = Path(__file__).resolve().parents[1]


def here(text: str) -> str:
    """Turns commands, written as for an activated environment in a checkout, into those that the user can type."""
    installed = shutil.which("scape-gasloc")
    if installed is None or Path(installed).parent != Path(sys.executable).parent:
        program = rf"\bscape-gasloc(?= ({'|'.join(NAMES.values())})\b)"
        text = re.sub(program, lambda _: f"{_python()} -m scape_gasloc", text)
    if (_CHECKOUT / "scripts").is_dir() and Path.cwd() == _CHECKOUT:
        return text
    return re.sub(r'-c constraints\.txt -e "\.\[(\w+)\]"', r'"scape-gasloc[\1]"', text)


def quoted(path: object) -> str:
    """A path as one word of a shell, which also does not look like a flag."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith("-") else text)


def install(extra: str) -> str:
    """The command that installs what an extra adds."""
    return here(f'pip install -c constraints.txt -e ".[{extra}]"')


def _python() -> str:
    """This Python, as short as it can be typed. Without an activated environment, `python` is another one or none."""
    if sys.executable == shutil.which("python"):
        return "python"
    return quoted(sys.executable.removeprefix(os.path.join(os.getcwd(), "")) or "python")


def printable(text: str) -> str:
    """Returns a stranger's text with escapes for what a terminal would obey or hide, line ends included."""
    return "".join(x if x.isprintable() else repr(x)[1:-1] for x in text)
