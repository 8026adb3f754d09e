"""A machine of a swarm in chaos.py, which starts a process behind its link and sends it signals.

    {"host": n, "start": command, "output": path}
    {"host": n, "signal": number}
    {}

Every host answers every command with {"code": the exit code of its process, or None}. The launcher ends all workers when
one fails, so a member that is to be killed cannot be a worker itself.
"""

import os
import pathlib
import signal

from scape_gasloc.launch.workers import answer, commands
from scripts.bench._lib.hosts import start_logged

_OF_THE_LAUNCHER = ("JAX_COORDINATOR_ADDRESS", "JAX_NUM_PROCESSES", "JAX_PROCESS_ID")


def main() -> None:
    host, process = int(os.environ["JAX_PROCESS_ID"]), None
    alone = {name: value for name, value in os.environ.items() if name not in _OF_THE_LAUNCHER}
    answer()
    for command in commands():
        if command.get("host") == host and "start" in command:
            process = start_logged(command["start"], pathlib.Path(), alone, pathlib.Path(command["output"]))
        elif command.get("host") == host and process is not None:
            process.send_signal(command["signal"])
            if command["signal"] == signal.SIGKILL:
                process.wait()
        answer(code=None if process is None else process.poll())


if __name__ == "__main__":
    main()
