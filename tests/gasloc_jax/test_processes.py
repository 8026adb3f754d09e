"""Real processes over loopback give the numbers of one process with as many virtual devices."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.gasloc_jax.gossip_process import CASES_OF, mixed_in_int4, run
from tests.helpers import TOLERANCES
from tests.quick_compile import ENVIRONMENT

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]


def start(num_processes: int, folder: Path) -> list[subprocess.Popen]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment = {k: v for k, v in os.environ.items() if k != "XLA_FLAGS"} | ENVIRONMENT
    command = [sys.executable, "-m", "tests.gasloc_jax.gossip_process", str(port), str(num_processes)]
    return [
        subprocess.Popen(
            [*command, str(index), str(folder)],
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for index in range(num_processes)
    ]


@pytest.mark.parametrize("num_processes", CASES_OF)
def test_processes_equal_virtual_devices(num_processes, tmp_path):
    """Every process draws the same graphs without a word; otherwise they would wait for each other until the limit."""
    processes = start(num_processes, tmp_path)
    expected = {name: run(name, num_processes) for name in CASES_OF[num_processes]}  # while the processes run
    in_int4 = np.asarray(mixed_in_int4(num_processes))
    try:
        outputs = [process.communicate(timeout=120)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [0] * num_processes, outputs
    rtol, atol = TOLERANCES["params"]
    for index in range(num_processes):
        found = np.load(tmp_path / f"{index}.npz")
        np.testing.assert_allclose(found["int4"][0], in_int4[index], atol=0.01)
        for name, (round, state) in expected.items():
            # int8 may round a tie the other way; everything else differs by the order of sums.
            kind = {"rtol": rtol, "atol": 0.02 if "int8" in name else atol}
            mean = round.mean_params(state)
            for path, x in state.params.items():
                np.testing.assert_allclose(found[f"{name}/{path}"][0], np.asarray(x)[index], **kind)
                np.testing.assert_allclose(found[f"{name}/mean {path}"], np.asarray(mean[path]), **kind)
            distance = float(round.consensus_distance(state))
            np.testing.assert_allclose(found[f"{name}/distance"], distance, **kind)
        # Each process had initialised from its own seed, or had another model: told, not trained.
        others = f"worker(s) {list(range(1, num_processes))}"
        for kind in ("round", "step"):
            for name, told in (
                ("seed", f"'embedding' of {others} differs from worker 0's"),
                ("shape", f"'embedding' is float32[7, 3] on worker 0 and float32[9, 3] on {others}"),
            ):
                error = str(found[f"{name} of a {kind}"])
                assert "all workers must start from the same parameters" in error and told in error
