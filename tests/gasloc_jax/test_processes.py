"""Real processes over loopback give the numbers of one process with as many virtual devices."""

import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.gasloc_jax.gossip_process import CASES_OF, mixed_in_int4, run
from tests.gasloc_jax.hosts_process import BATCH, metrics_of
from tests.helpers import TOLERANCES
from tests.quick_compile import ENVIRONMENT

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]


def start(num_processes: int, folder: Path, module: str = "gossip_process") -> list[subprocess.Popen]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment = {k: v for k, v in os.environ.items() if k != "XLA_FLAGS"} | ENVIRONMENT
    command = [sys.executable, "-m", f"tests.gasloc_jax.{module}", str(port), str(num_processes)]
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


def test_a_local_step_of_with_gossip_has_no_collective_between_hosts(tmp_path):
    processes = start(2, tmp_path, "hosts_process")
    try:
        outputs = [process.communicate(timeout=180)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [0, 0], outputs
    for index, rows in enumerate(np.split(BATCH, 2)):
        found = json.loads((tmp_path / f"{index}.json").read_text())
        collectives = re.findall(
            r" (?:all-\w+|all-to-all|collective-\w+|reduce-scatter)[\w-]*\(.*", found["hlo"]
        )
        assert collectives and all("replica_groups={{0,1},{2,3}}" in x for x in collectives), collectives
        assert "step.all_reduce" in found["share"]
        assert found["own"] == pytest.approx(metrics_of(rows), abs=1e-6)
        assert found["all"] == pytest.approx(metrics_of(BATCH), abs=1e-6) and 0 < found["distance"] < 10


UNEVEN = """
import time, jax, jax.numpy as jnp, numpy as np, optax, gasloc_jax as gj

def loss_fn(params, x):
    jax.debug.callback(lambda _: time.sleep(0.5), x[0])
    return jnp.sum(params * x)

run = gj.make_round(gj.make_local_step(loss_fn, optax.sgd(0.1)), gj.gasloc(axis_name="worker"), gj.make_mesh(2))
jax.block_until_ready(run(run.init(jnp.ones(4)), np.ones((2, 16, 4), np.float32), [16, 1]))
"""


def test_uneven_steps_may_differ_by_more_than_xla_lets_a_device_wait():
    flags = "--xla_force_host_platform_device_count=2 --xla_cpu_collective_call_terminate_timeout_seconds=4"
    flags += " --xla_cpu_collective_call_warn_stuck_timeout_seconds=1"
    environment = os.environ | {"XLA_FLAGS": flags, "JAX_NUM_CPU_DEVICES": "2"}
    ended = subprocess.run(
        [sys.executable, "-c", UNEVEN], env=environment, capture_output=True, timeout=120, cwd=ROOT
    )
    assert ended.returncode == 0, ended.stderr[-1000:]
