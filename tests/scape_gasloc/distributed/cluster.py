"""Debian's Slurm and Open MPI on two nodes, each with its own address, host name and boot id, in a network of their own."""

import contextlib
import os
import select
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.scape_gasloc.runs_for_tests import environment

SCRIPT = Path(__file__).with_suffix(".sh")
PROGRAMS = ("slurmctld", "slurmd", "srun", "munged", "mpirun", "ip", "unshare", "nsenter")
NAMESPACES = ("--net", "--uts", "--mount", "--pid")


class Cluster:
    """Runs commands on the login host."""

    def __init__(self, folder):
        self.folder, self.pid = folder, None
        inherited = {k: v for k, v in environment().items() if not k.startswith(("SLURM", "SBATCH", "OMPI"))}
        self.environment = inherited | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "TERM": "xterm",
            "SLURM_CONF": f"{folder}/slurm.conf",
            "OMPI_ALLOW_RUN_AS_ROOT": "1",
            "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            "OMPI_MCA_plm_rsh_agent": f"/bin/sh {SCRIPT} {folder}",
            "OMPI_MCA_plm_rsh_no_tree_spawn": "1",
        }

    def start(self, *command, cwd, output=subprocess.PIPE, **variables):
        """In a session of its own, so that a signal to its group is what Ctrl-C is in a terminal."""
        enter = ["nsenter", f"--target={self.pid}", *NAMESPACES, f"--wd={cwd}"]
        # nsenter waits for the command, and must outlive a Ctrl-C as a shell does.
        outlive = ["env", "--ignore-signal=INT", *enter, "env", "--default-signal=INT"]
        return subprocess.Popen(
            [*outlive, *map(str, command)],
            env=self.environment | {"PWD": str(cwd)} | variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, *command, cwd="/", **variables):
        """The output of a command that must succeed."""
        process = self.start(*command, cwd=cwd, **variables)
        output, _ = process.communicate(timeout=240)
        assert process.returncode == 0, output
        return output.strip()

    def job(self, number):
        """What Slurm says of a job, by its names: JobState, Restarts, ExitCode."""
        return dict(
            word.split("=", 1) for word in self.run("scontrol", "show", "job", number).split() if "=" in word
        )


@contextlib.contextmanager
def running():
    """A Cluster; skips the test where there can be none."""
    if lacking := [name for name in PROGRAMS if not shutil.which(name)]:
        pytest.skip(f"no {', '.join(lacking)}: CONTRIBUTING.md names the packages")
    if os.geteuid() or subprocess.run(["unshare", *NAMESPACES, "--fork", "true"]).returncode:
        pytest.skip("a Slurm of two nodes needs root, with the right to make namespaces")
    # Not pytest's folder, whose path is too long for a socket.
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder))
        command = ["unshare", *NAMESPACES, "--kill-child", "--mount-proc", "sh", SCRIPT, folder]
        with subprocess.Popen(
            command, env=cluster.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as first:
            try:
                is_up = select.select([first.stdout], [], [], 60)[0] and first.stdout.readline() == b"ready\n"
                assert is_up, "\n".join(log.read_text() for log in cluster.folder.glob("*.log"))
                cluster.pid = int(Path(f"/proc/{first.pid}/task/{first.pid}/children").read_text())
                yield cluster
            finally:
                first.stdin.close()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    first.wait(10)
                first.kill()


def until(condition, tell, secs=150):
    """Waits for `condition()`; a failure shows `tell()`."""
    end = time.monotonic() + secs
    while not condition():
        assert time.monotonic() < end, tell()
        time.sleep(0.2)
