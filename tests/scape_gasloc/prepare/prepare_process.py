"""Prepares data in a process of its own, in small blocks that are put on disk often: FOLDER SOURCE WORKERS TOKENIZER."""

import pathlib
import sys

from scape_gasloc.prepare import _prepare
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text import _sources

if __name__ == "__main__":
    _sources.BLOCK_BYTES, _prepare._COMMIT_SECS = 2**13, 0.1
    out, source, workers, tokenizer = sys.argv[1:]
    settings = Settings(
        source=source,
        out=pathlib.Path(out),
        workers=int(workers),
        tokenizer=tokenizer,
        validation_fraction=0.1,
    )
    prepare(settings)
