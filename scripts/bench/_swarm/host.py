"""One machine of swarm.py: starts a process behind its link and sends it signals.

    {"host": n, "start": command, "output": path}
    {"host": n, "signal": number}
    {}

Every host answers every command with {"code": exit code of its process or None, "bytes": sent by its interface}. The
launcher ends all workers when one fails, so a member that is to be killed cannot be a worker itself.
"""

import os
import signal
import subprocess

from scape_gasloc.launch.interface import sent
from scape_gasloc.launch.workers import answer, commands


def main() -> None:
    """Answers commands until there are no more."""
    host, counts = int(os.environ["JAX_PROCESS_ID"]), sent()
    # A member is a run of its own.
    launcher = ("JAX_COORDINATOR_ADDRESS", "JAX_NUM_PROCESSES", "JAX_PROCESS_ID")
    environment = {name: value for name, value in os.environ.items() if name not in launcher}
    process: subprocess.Popen | None = None
    answer()
    for command in commands():
        if command.get("host") == host and "start" in command:
            with open(command["output"], "w") as file:
                process = subprocess.Popen(
                    command["start"], env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
                )
        elif command.get("host") == host and process is not None:
            process.send_signal(command["signal"])
            if command["signal"] == signal.SIGKILL:
                process.wait()
        answer(code=None if process is None else process.poll(), bytes=counts().bytes)


if __name__ == "__main__":
    main()
