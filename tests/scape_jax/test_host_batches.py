"""Two hosts that each pass their own NumPy rows are refused, and train on all rows once they follow the advice."""

import os
import socket
import subprocess
import sys

import jax
import numpy as np
import optax
import pytest

import gasloc_jax
import scape_jax


def loss_fn(w, x):
    return -(x @ w).mean()


def with_gossip(mesh, batch):
    step = gasloc_jax.with_gossip(lambda w, x: w - jax.grad(loss_fn)(w, x), gasloc_jax.local_sgd("data"), 1)
    return step.mean(step(step.init(np.zeros(8, np.float32)), batch.reshape(-1, 8)))


def ready_made(mesh, batch):
    step = scape_jax.make_train_step(loss_fn, optax.chain(scape_jax.compress("data"), optax.sgd(1.0)), mesh)
    return step(np.zeros(8, np.float32), step.init(np.zeros(8, np.float32)), batch.reshape(-1, 8))[0]


def in_rounds(mesh, batch):
    local_step = gasloc_jax.make_local_step(loss_fn, optax.sgd(1.0))
    round = gasloc_jax.make_round(local_step, gasloc_jax.local_sgd("data"), mesh, axis_name="data")
    return round.mean_params(round(round.init(np.zeros(8, np.float32)), batch.reshape(2, 1, -1, 8), 1)[0])


def run_host(host, address):
    jax.distributed.initialize(
        address, 2, host, coordinator_bind_address=address, cluster_detection_method="deactivate"
    )
    jax.set_mesh(mesh := jax.sharding.Mesh(jax.devices(), ("data",)))
    rows = np.eye(8, dtype=np.float32)[4 * host : 4 * host + 4]  # row i trains weight i alone
    joined = jax.make_array_from_process_local_data(jax.NamedSharding(mesh, jax.P("data")), rows)
    for train in (with_gossip, ready_made, in_rounds):
        with pytest.raises(ValueError, match=r"different batches.* jax.make_array_from_process_local_data"):
            train(mesh, rows)
        for batch in (joined, np.eye(8, dtype=np.float32)):
            assert np.count_nonzero(train(mesh, batch).addressable_data(0)) == 8


@pytest.mark.long
def test_different_numpy_batches_are_refused_until_they_are_joined():
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    environment = {k: v for k, v in os.environ.items() if k != "XLA_FLAGS"} | {"JAX_NUM_CPU_DEVICES": "1"}
    hosts = [
        subprocess.Popen([sys.executable, "-m", __name__, str(i), address], env=environment) for i in range(2)
    ]
    try:
        assert [host.wait(timeout=240) for host in hosts] == [0, 0]
    finally:
        for host in hosts:
            host.kill()


if __name__ == "__main__":
    run_host(int(sys.argv[1]), sys.argv[2])
