"""Shows a run's progress: live in a terminal, otherwise as one plain line per logged step."""

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, TextIO

from rich.console import Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

from scape_gasloc._terminal import console_on
from scape_gasloc._units import SHARE, amount, communication_share, duration, quantity
from scape_gasloc.report._panels import LISTINGS

_PATIENCE_SECS = 3.0


@contextlib.contextmanager
def announce_if_slow(doing: str, note: Callable[[str], Any]) -> Iterator[None]:
    """Says what is going on, if it takes more than a few seconds."""
    timer = threading.Timer(_PATIENCE_SECS, note, [f"{doing} ..."])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


class Progress:
    """Shows step, mean loss since the last line, tokens/s, bytes sent against dense, time left and skipped steps."""

    def __init__(self, total_steps: int, *, file: TextIO | None = None):
        self.console = console_on(file or sys.stdout, highlight=False)
        self.total_steps = total_steps
        self._live: Live | None = None
        self._last_line: tuple[float, int] | None = None  # its time and step
        self._secs_per_step = 0.0
        # As of the last evaluation, since each measurement sends the whole model.
        self.consensus_distance: float | None = None
        self.local_steps: list[int] | None = None  # of a run in rounds, as set

    def __enter__(self) -> Progress:
        if self.console.is_terminal:
            self._live = Live(console=self.console, refresh_per_second=4, transient=False)
            self._live.start()
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def note(self, text: str) -> None:
        """Prints a separate line. In a terminal it appears above the live line."""
        self.console.print(text, soft_wrap=True)

    def update(self, record: Mapping[str, Any]) -> None:
        """Shows one record of metrics.jsonl."""
        line, listings = self.line(record), [x for x in LISTINGS if record.get(x.key)]
        if self._live is None:
            self.note("  ".join([line, *(x.in_a_line(record[x.key]) for x in listings)]))
            return
        row = Table.grid(padding=(0, 1))
        row.add_row(ProgressBar(self.total_steps, record["step"], width=20), line)
        self._live.update(Group(row, *(x.table(record[x.key]) for x in listings)))

    def line(self, record: Mapping[str, Any]) -> str:
        """Formats a metrics record as the progress line."""
        step = record["step"]
        loss, speed = record.get("loss_mean", record["loss"]), quantity(record["tokens_per_sec"])
        parts = [f"step {step}/{self.total_steps}", f"mean loss {loss:.3f}"]
        if "tokens" in record:
            parts.append(f"{quantity(record['tokens'])} tokens")
        if "epochs" in record:
            parts.append(f"{record['epochs']:.3g} epochs")
        parts.append(f"{speed} tokens/s")
        sent, dense = record["bytes_sent_total"], record["dense_bytes_total"]
        if dense and sent:
            parts.append(f"sent {amount(sent)} ({dense / sent:.1f}x fewer)")
        if "local_steps" in record and record["local_steps"] != self.local_steps:
            parts.append(f"{spread(record['local_steps'])} local steps")
        if "exchange_secs" in record:
            parts.append(f"exchange {spread(record['exchange_secs'], '.2g')} s")
        if SHARE in record:
            parts.append(f"communication {communication_share(record)}")
        if self.consensus_distance is not None:
            parts.append(f"consensus {self.consensus_distance:.2g}")
        left = self._secs_left(step)
        if left is not None:
            parts.append(f"{duration(left)} left")
        parts += describe_skips(record)
        return "  ".join(parts)

    def record_jump(self) -> None:
        """Keeps steps that others took out of the estimate of the time left."""
        self._last_line = None

    def _secs_left(self, step: int) -> float | None:
        """Estimates the time left from an EMA of the step time. It is None at first, when that includes compilation."""
        now = time.perf_counter()
        last_time, last_step = self._last_line or (now, step)
        if step > last_step:
            latest = (now - last_time) / (step - last_step)
            self._secs_per_step = 0.7 * self._secs_per_step + 0.3 * latest if self._secs_per_step else latest
        self._last_line = (now, step)
        return self._secs_per_step * (self.total_steps - step) if self._secs_per_step else None


def spread(values: Sequence[float], format: str = "") -> str:
    """Formats the range of per-worker values, as "7 to 10" for [10, 7, 10], or their common value."""
    smallest, largest = f"{min(values):{format}}", f"{max(values):{format}}"
    return smallest if smallest == largest else f"{smallest} to {largest}"


def describe_skips(record: Mapping[str, Any]) -> list[str]:
    """Says what was skipped for non-finite numbers: steps, and in rounds also what single workers lost."""
    if "skipped_steps" not in record:  # a run without rounds
        return [f"{record['skipped']} skipped"] if record.get("skipped") else []
    names = {"skipped": "rounds x workers dropped", "skipped_steps": "steps x workers skipped"}
    return [f"{record[key]} {name}" for key, name in names.items() if record[key]]
