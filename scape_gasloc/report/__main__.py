"""Writes the report of a run again: `python -m scape_gasloc.report RUN_FOLDER`."""

import sys

from scape_gasloc._broken_pipe import until_closed
from scape_gasloc.report import write_report

if len(sys.argv) != 2:
    sys.exit("usage: python -m scape_gasloc.report RUN_FOLDER")
with until_closed():
    print(write_report(sys.argv[1]))
