"""Runs a command in several workers on this machine, each behind its own link of a known speed.

    scape-gasloc launch --workers 2 --bandwidth 100mbit -- \\
        scape-gasloc train --config gasloc-demo --run.steps 60
    scape-gasloc launch --workers 4 --link 3=10mbit -- python -c "import socket; print(socket.gethostname())"

Each line of output begins with the worker's number. The first worker that fails ends all others, and its exit code becomes
the launcher's. Ctrl-C and SIGTERM are passed on to the workers; a second one ends them at once. No processes or links remain
afterwards. If links cannot be shaped (no Linux, no iproute2, no permission), a bandwidth or latency is refused. Without
them the workers use plain loopback; a process that has left its worker's session (setsid) may then remain.
"""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import threading

from scape_gasloc._shell_commands import here
from scape_gasloc._signals import StopSignals
from scape_gasloc.launch import Cluster


def _parse_link_flag(text: str) -> tuple[int, str]:
    worker, equals, bandwidth = text.partition("=")
    if not (worker.isdecimal() and equals and bandwidth):
        raise ValueError(f"--link must be WORKER=BANDWIDTH, got {text!r}. Write for example 3=10mbit.")
    return int(worker), bandwidth


def main(arguments: list[str] | None = None) -> int:
    assert __doc__
    if sys.stdout is None or sys.stderr is None:  # the next opened file would get its descriptor
        problem = "standard output or standard error is closed"
        print(f"error: {problem}. Redirect it to /dev/null instead.", file=sys.stderr)
        return 2
    parser = argparse.ArgumentParser(
        description=here(__doc__),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        usage="%(prog)s [options] -- COMMAND ...",
    )
    parser.add_argument("--workers", type=int, default=4, help="number of processes (4)")
    parser.add_argument(
        "--bandwidth",
        help="rate at which each worker can send and receive, such as 100mbit; no limit by default",
    )
    parser.add_argument(
        "--link",
        action="append",
        default=[],
        metavar="WORKER=BANDWIDTH",
        help="another rate for one worker; may be repeated",
    )
    parser.add_argument("--latency", help="delay in one direction, such as 5ms")
    parser.add_argument(
        "--loopback", action="store_true", help="use plain loopback, which lets workers reach the internet"
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    command = options.command[1:] if options.command[:1] == ["--"] else options.command
    running: list[Cluster] = []  # the cluster, once it has started
    starting = threading.Lock()  # A signal during the start waits for the workers, so that none misses it.

    def forward_signal(number: int) -> None:
        with starting, contextlib.suppress(RuntimeError):  # the cluster may have just ended
            for cluster in running:
                cluster.signal(number)

    # A second signal ends this process, and the workers with it.
    with StopSignals(forward_signal) as stop:
        try:
            if not command:
                raise ValueError("no command follows --. Write: scape-gasloc launch --workers 4 -- COMMAND")
            if shutil.which(command[0]) is None:
                raise ValueError(f"there is no program {command[0]!r} in PATH. Check its name.")
            cluster = Cluster(
                options.workers,
                bandwidth=options.bandwidth,
                links=dict(map(_parse_link_flag, options.link)),
                latency=options.latency,
                loopback=options.loopback,
            )
            with cluster:
                print(cluster.note, file=sys.stderr, flush=True)
                with starting:
                    if stop.received is not None:
                        return stop.exit_code
                    cluster.start(command, takes_input=False)
                    running.append(cluster)
                return cluster.wait()
        except (ValueError, RuntimeError) as error:
            print(f"error: {error}", file=sys.stderr)
            return 2 if isinstance(error, ValueError) else 1
        except OSError as error:  # mostly because a worker's line could not be printed
            # Without this, Python's flush at exit fails too.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            if isinstance(error, BrokenPipeError):  # the output is piped into a command such as head
                return 128 + signal.SIGPIPE
            print(f"error: the workers were ended: {error}", file=sys.stderr)
            return 1


def command() -> int:
    return main()
