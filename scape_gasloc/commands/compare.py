"""Compares runs in one picture and one table.

    scape-gasloc compare runs/demo-1 runs/demo-2 --out compare.png

Writes compare.png and compare.html.
"""

import argparse
import sys
from collections.abc import Sequence

from rich import box
from rich.table import Table

from _scape_common.legacy import legacy_getattr
from scape_gasloc._files import on_disk
from scape_gasloc._shell_commands import here
from scape_gasloc.commands._cli import print_anywhere
from scape_gasloc.report import compare, read_run
from scape_gasloc.report._terminal import console_on

__getattr__ = legacy_getattr(__name__)


def console_table(rows: Sequence[tuple[str, ...]], title: str) -> Table:
    """Makes a table whose columns are as narrow as their longest word; only the run's name may be folded."""
    shown = Table(title=title, box=box.SIMPLE_HEAD, show_edge=False, padding=(0, 1))
    for number, name in enumerate(compare.COLUMNS):
        words = name.split() + [part for row in rows for part in row[number].split(" of ")]
        if number == 0:
            shown.add_column(name, overflow="fold")
        else:
            shown.add_column(name, justify="right", width=max(map(len, words)))
    for row in rows:
        shown.add_row(*row)
    return shown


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
    console_on().print(console_table(compare.table(runs), f"{len(runs)} runs"))
    print(f"picture: {picture}\npage: {page}")
    return 0


def command() -> int:
    return main()
