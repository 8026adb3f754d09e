"""Delays JAX's abort, so that this process has time to name the lost peer.

JAX aborts without explanation when rank 0 is lost. `_peers` can name the rank and set the exit code, but it runs in Python,
which is blocked while the main thread is in a long call such as lowering.
"""

import ctypes
import os
import signal
import time

from scape_gasloc.distributed._peers import EXIT_CODE, Peers

_DETECTION_SECS = 5.0  # within which a loss is known once Python runs again
_ENDING_SECS = 30.0
_kept: list[object] = []  # C calls the handler as long as the process lives


def wait_before_aborts(peers: Peers) -> None:
    """Delays SIGABRT so that `peers` can report a lost process and exit. Other aborts proceed after 5 s."""

    def handle(number: int) -> None:
        # A process that is done no longer listens; only the loss of process 0 can abort it then.
        if peers.is_closed and peers.index > 0:
            os.write(2, b"error: process 0 was lost at the end of the run\n")
            os._exit(EXIT_CODE)
        if peers.lost.wait(_DETECTION_SECS):
            time.sleep(_ENDING_SECS)  # the thread that found the loss ends this process

    # Python's own handlers run in the main thread, after its call; this one runs in the thread that aborts.
    handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(handle)
    _kept.append(handler)
    ctypes.CDLL(None).signal(int(signal.SIGABRT), handler)
