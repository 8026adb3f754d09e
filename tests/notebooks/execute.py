"""Runs a notebook in the working folder, and prints its text outputs: execute.py FILE [OLD NEW]..."""

import sys
from pathlib import Path

import nbclient
import nbformat

if __name__ == "__main__":
    notebook = nbformat.read(Path(sys.argv[1]), 4)
    for old, new in zip(sys.argv[2::2], sys.argv[3::2], strict=True):
        (cell,) = [cell for cell in notebook.cells if old in cell.source]
        cell.source = cell.source.replace(old, new)
    nbclient.execute(notebook)
    print(*(output.get("text", "") for cell in notebook.cells for output in cell.get("outputs", ())), sep="")
