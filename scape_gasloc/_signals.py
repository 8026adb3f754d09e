"""Lets Ctrl-C and SIGTERM stop a run after its current step; a second signal ends the process at once.

A thread reads Python's wake-up descriptor, since handlers do not run while the main thread is in a long call.
"""

import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any

_CAUGHT = (signal.SIGINT, signal.SIGTERM)
_SAME_SECS = 0.2  # a launcher may repeat the signal that the terminal has already sent to the process group


class StopSignals:
    """Inside `with StopSignals() as stop`, `stop.received` is the number of the first signal, or None.

    Args:
      on_first: called with the number of the first signal, from another thread; may wait.
      on_second: called before the second signal ends the process.
    """

    def __init__(
        self, on_first: Callable[[int], Any] | None = None, on_second: Callable[[], Any] | None = None
    ):
        self.received: int | None = None
        self._on_first, self._on_second = on_first, on_second
        self._previous: dict[int, Any] = {}
        self._first_time = 0.0

    @property
    def exit_code(self) -> int:
        """Returns the shell's exit code for the signal: 130 for Ctrl-C, 143 for SIGTERM, and 0 without one."""
        return 0 if self.received is None else 128 + self.received

    def request(self, number: int) -> None:
        """Does what a first signal does, unless there was one."""
        if self.received is None:
            self.received, self._first_time = number, time.monotonic()
            if self._on_first is not None:
                # In another thread, since it may wait for ever, and a second signal must still work.
                threading.Thread(target=self._on_first, args=(number,), daemon=True).start()

    def _watch_for_signals(self, reader: socket.socket) -> None:
        """Reads signal numbers from the wakeup socket. The first asks the run to stop, and a later one ends it."""
        while data := reader.recv(1):
            number = data[0]
            if number not in _CAUGHT:
                continue
            if self.received is None:
                self.request(number)
            elif time.monotonic() - self._first_time > _SAME_SECS:
                if self._on_second is not None:
                    self._on_second()
                os._exit(128 + number)
        reader.close()

    def __enter__(self) -> StopSignals:
        if threading.current_thread() is threading.main_thread():  # Python allows handlers only there
            reader, self._writer = socket.socketpair()
            self._writer.setblocking(False)
            self._previous_fd = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
            for number in _CAUGHT:  # without a handler the signal's default action ends the process
                self._previous[number] = signal.signal(number, lambda number, frame: None)
            thread = threading.Thread(target=self._watch_for_signals, args=(reader,), name="stop-signals")
            thread.daemon = True
            thread.start()
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._previous:
            for number, handler in self._previous.items():
                signal.signal(number, handler)
            self._previous.clear()
            signal.set_wakeup_fd(self._previous_fd)
            self._writer.close()  # ends the thread
