"""Implements the commands, which run as `scape-gasloc NAME`, or `python scripts/FILE.py` in a checkout.

Each module parses its flags and leaves the work to the folders below it (docs/architecture.md).
"""

import contextlib
import gc
import importlib
import os
import signal
import sys
from typing import NoReturn

from scape_gasloc._broken_pipe import until_closed
from scape_gasloc._shell_commands import COMMANDS


def run(name: str, function: str = "command") -> NoReturn:
    """Runs a command's `function` with the arguments of this process, which ends with its exit code."""
    # Set before the imports, which take seconds: an exception there would end in a traceback, or be caught.
    signal.signal(signal.SIGINT, _exit_immediately)
    if name == "train":  # Its peers must hear of a SIGTERM too.
        signal.signal(signal.SIGTERM, _exit_immediately)
    # What imports make lives to the end; searching it for garbage again and again takes a fifth of their time.
    gc.disable()
    command = getattr(importlib.import_module(f"scape_gasloc.{COMMANDS[name].module}"), function)
    gc.freeze()
    gc.enable()
    if name != "train":  # which sets its own signals for the training loop
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with until_closed():
            sys.exit(command())
    except KeyboardInterrupt:
        print("\nstopped", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)


def _exit_immediately(number: int, frame: object) -> None:
    """Ends this process and those that train with it: outside the training loop there is nothing to save."""
    with contextlib.suppress(OSError):  # Ctrl-C also ends the reader of a pipe
        print("\nstopped; nothing more was saved", file=sys.stderr, flush=True)
    find_peers = getattr(sys.modules.get("scape_gasloc.distributed"), "peers", None)  # may be half imported
    others = None if find_peers is None else find_peers()
    if others is not None:
        others.stop_all(number)
    os._exit(128 + number)
