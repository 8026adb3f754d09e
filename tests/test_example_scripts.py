"""The scripts of SCAPE and GASLoC in examples/ train and resume exactly, in one process and in two."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gasloc_jax.swarm._access import free_address
from tests.helpers import long

EXAMPLES = Path(__file__).resolve().parents[1] / "examples"


def validation_losses(method: str, folder: Path, hosts: int) -> dict[int, float]:
    """Runs 40 steps, with a checkpoint in the middle of a round."""
    coordinator = str(free_address())
    command = [sys.executable, EXAMPLES / f"train_{method}.py", "--steps=40", "--every=22"]
    command += [f"--folder={folder}", f"--hosts={hosts}", f"--coordinator={coordinator}"]
    started = [
        subprocess.Popen([*command, f"--host={i}"], stdout=subprocess.PIPE, text=True) for i in range(hosts)
    ]
    try:
        told = "".join(process.communicate(timeout=600)[0] for process in started)
    finally:
        for process in started:
            process.kill()
    assert [process.returncode for process in started] == [0] * hosts
    return {int(step): float(x) for step, x in re.findall(r"step (\d+): .*validation loss (\S+)", told)}


@long
@pytest.mark.parametrize("hosts", [1, 2])
@pytest.mark.parametrize("method", ["scape", "gasloc"])
def test_the_script_trains_and_resumes(method, hosts, tmp_path):
    losses = validation_losses(method, tmp_path, hosts)
    assert losses[40] < losses[22] < 4.5  # an untrained model has 5.5 or more
    shutil.rmtree(tmp_path / "40")
    assert validation_losses(method, tmp_path, hosts) == {40: losses[40]}
