"""Implements the `scape-gasloc` program, which is also `python -m scape_gasloc`."""

import difflib
import sys

import scape_gasloc
from scape_gasloc import commands
from scape_gasloc._broken_pipe import until_closed

_SUMMARIES = {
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


@until_closed()
def main() -> None:
    """Runs the command that the first argument names."""
    name = sys.argv[1] if len(sys.argv) > 1 else "--help"
    if name in ("-h", "--help"):
        print("Usage: scape-gasloc COMMAND [options]\n")
        for command, summary in _SUMMARIES.items():
            print(f"  {command:<10}{summary}")
        print(
            "\nscape-gasloc COMMAND --help lists the options. To try it, run scape-gasloc train --config demo"
        )
    elif name == "--version":
        print(scape_gasloc.__version__)
    elif name in _SUMMARIES:
        sys.argv = [f"scape-gasloc {name}", *sys.argv[2:]]
        commands.run(name)
    else:
        near = difflib.get_close_matches(name, _SUMMARIES, 1) or ["train"]
        hint = f"Did you mean {near[0]}? The commands are {', '.join(_SUMMARIES)}."
        print(f"error: there is no command {name!r}. {hint}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
