"""Compares runs in one picture and one table.

    scape-gasloc compare runs/demo-1 runs/demo-2 --out compare.png

Labels the runs by the settings in which they differ, and writes compare.png and compare.html. The first is the baseline.
"""

import argparse
import re
import sys
from collections.abc import Sequence

from rich import box
from rich.table import Table

from scape_gasloc._files import on_disk
from scape_gasloc._shell_commands import here
from scape_gasloc._terminal import console_on
from scape_gasloc.commands._cli import print_anywhere
from scape_gasloc.report import RunResults, _labels, compare, read_run

# Those of compare.COLUMNS, as narrow as their numbers. The bytes of a step are left to the page.
_HEADINGS = (
    "steps",
    "tokens",
    "epochs",
    "train\nloss",
    "valid.\nloss",
    "tokens\nper s",
    "times\nfewer",
)


def console_table(rows: Sequence[tuple[str, ...]], title: str) -> Table:
    """Makes a table whose numbers are never wrapped; only the run's name may be folded."""
    shown = Table(title=title, box=box.SIMPLE_HEAD, show_edge=False, padding=(0, 0, 0, 1), pad_edge=False)
    shown.add_column("run", overflow="fold")
    for heading in _HEADINGS:
        shown.add_column(heading, justify="right", no_wrap=True)
    for *cells, _bytes_of_a_step, times_fewer in rows:
        shown.add_row(*cells, times_fewer)
    return shown


def _show(runs: Sequence[RunResults]) -> None:
    """Prints the table. If it is too wide for the terminal, the runs' settings follow it instead."""
    console, title = console_on(highlight=False), f"{len(runs)} runs"
    runs = compare._rank_runs(runs)
    rows = compare.table(runs)
    unlimited = console.options.update_width(sys.maxsize)
    notes = ["The last column compares a worker's bytes in the whole run with dense ones."]
    if console.measure(console_table(rows, title), options=unlimited).maximum > console.width:
        names = _labels.names(runs)
        # An unfinished run's "40 of 100" steps are shortened to "40*".
        rows = [
            (name, re.sub(" of .*", "*", steps), *rest)
            for name, (_, steps, *rest) in zip(names, rows, strict=True)
        ]
        if any(not run.summary for run in runs):
            notes.append("* The run is unfinished.")
        notes.append("")
        for name, text in zip(names, _labels.descriptions(runs), strict=True):
            notes.append(f"{name:{max(map(len, names))}}  {text}")
    console.print(console_table(rows, title))
    console.print("\n".join(["", *notes, ""]))


def main(arguments: list[str] | None = None) -> int:
    assert __doc__
    parser = argparse.ArgumentParser(
        description=here(__doc__), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("runs", nargs="+", metavar="RUN", help="folder of a run")
    parser.add_argument("--out", default="compare.png", help="the plot; NAME.html is written next to it")
    print_anywhere()
    options = parser.parse_args(arguments)
    try:
        options.out = str(on_disk(options.out, "--out"))
        runs = [read_run(folder) for folder in options.runs]
        if not options.out.endswith(".png"):
            raise ValueError(
                f"--out must end in .png, got {options.out}. Name a picture such as compare.png."
            )
        picture, page = compare.write(runs, options.out)
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    _show(runs)
    if note := compare._unlike_note(runs):
        print(note)
    print(f"picture: {picture}\npage: {page}")
    return 0


def command() -> int:
    return main()
