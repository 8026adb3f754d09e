"""Implements the `scape-gasloc` program, which is also `python -m scape_gasloc`."""

import difflib
import sys

import scape_gasloc
from scape_gasloc import commands
from scape_gasloc._broken_pipe import until_closed
from scape_gasloc._shell_commands import COMMANDS


@until_closed()
def main() -> None:
    """Runs the command that the first argument names."""
    name = sys.argv[1] if len(sys.argv) > 1 else "--help"
    if name in ("-h", "--help"):
        print("Usage: scape-gasloc COMMAND [options]\n")
        for name, command in COMMANDS.items():
            print(f"  {name:<10}{command.summary}")
        print(
            "\nscape-gasloc COMMAND --help lists the options. To try it, run scape-gasloc train --config demo"
        )
    elif name == "--version":
        print(scape_gasloc.__version__)
    elif name in COMMANDS:
        sys.argv = [f"scape-gasloc {name}", *sys.argv[2:]]
        commands.run(name)
    else:
        near = difflib.get_close_matches(name, COMMANDS, n=1)
        hint = f"Did you mean {near[0] if near else 'train'}? The commands are {', '.join(COMMANDS)}."
        print(f"error: there is no command {name!r}. {hint}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
