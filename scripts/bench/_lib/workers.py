"""Sends commands to the processes of a Cluster as lines of JSON, and reads their answers.

    with Workers(Cluster(4, bandwidth="100mbit"), [sys.executable, "-m", "my_worker"]) as workers:
        answers = workers.ask(prepare="adams")     # a dict from each worker

A worker uses `commands` and `answer` of scape_gasloc.launch.workers. Its other output is kept for the error message in case
that it ends without an answer.
"""

import collections
import contextlib
import json
import queue
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from _scape_common.closing import Closing
from scape_gasloc.launch import Cluster
from scape_gasloc.launch.workers import Answers

_KEPT_LINES = 40


@contextlib.contextmanager
def stop_on_signals() -> Iterator[None]:
    """Lets Ctrl-C and SIGTERM end the block, which closes its cluster, and then the process with exit code 130 or 143."""

    def stop(number: int, frame: object) -> None:
        raise SystemExit(128 + number)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    try:
        yield
    except SystemExit as end:
        if end.code in (130, 143):
            print("\nstopped; what is finished is kept, and the same command resumes", file=sys.stderr)
        raise


class Workers(Closing):
    """Starts `command` in every worker of a cluster; a context manager, which also closes the cluster.

    Args:
      cluster: where the workers run, and nothing else may.
      command: program and arguments of a worker. It answers once when it is ready; `ready` holds these answers.
      environment: variables in addition to those of this process.
      timeout_secs: for each answer.

    Raises:
      RuntimeError: a worker ended; the message contains its last output.
      TimeoutError: a worker did not answer in time.
    """

    def __init__(
        self,
        cluster: Cluster,
        command: Sequence[str],
        *,
        environment: Mapping[str, str] = {},
        timeout_secs: float = 600.0,
    ):
        self.cluster, self._timeout_secs = cluster, timeout_secs
        self._answers = [queue.SimpleQueue[dict[str, Any]]() for _ in range(cluster.workers)]
        self._parser = Answers()
        self._printed: collections.deque[str] = collections.deque(maxlen=_KEPT_LINES)
        try:
            cluster.start(command, environment=environment, on_line=self._on_line)
            self.ready = self._collect_answers()
        except BaseException:
            cluster.close()
            raise

    def ask(self, **command: Any) -> list[dict[str, Any]]:
        """Gives all workers the same command and waits for all answers, in the order of the workers."""
        self.cluster.send(json.dumps(command))
        return self._collect_answers()

    def close(self) -> None:
        """Ends all workers."""
        self.cluster.close()

    def _on_line(self, worker: int, text: str) -> None:
        printed, answer = self._parser.take(worker, text)
        if printed is not None:
            self._printed.append(f"[{worker}] {printed}")
        if answer is not None:
            self._answers[worker].put(answer)

    def _collect_answers(self) -> list[dict[str, Any]]:
        return [self._wait_for_answer(worker) for worker in range(self.cluster.workers)]

    def _wait_for_answer(self, worker: int) -> dict[str, Any]:
        waited_secs = 0.0
        while waited_secs < self._timeout_secs:
            try:
                return self._answers[worker].get(timeout=1.0)
            except queue.Empty:
                waited_secs += 1.0
            try:
                code = self.cluster.wait(0)
            except TimeoutError:
                continue
            if self._answers[worker].empty():
                raise RuntimeError(
                    f"worker {worker} did not answer, because the workers ended with exit code {code}. "
                    f"{self.cluster.failure}\n" + "\n".join(self._printed)
                )
        raise TimeoutError(f"worker {worker} did not answer within {self._timeout_secs:g} s.")
