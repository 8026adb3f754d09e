"""One of several real processes, a worker each: runs every case and writes what its own worker ended with.

Usage: python -m tests.gasloc_jax.gossip_process PORT NUM_PROCESSES INDEX FOLDER
"""

import os
import sys
from pathlib import Path

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax as gj
import scape_jax
from tests.gasloc_jax.side_by_side import loss_fn, make_batches, make_params

ROUNDS, MOST = 5, 3
CASES = {
    "pairs": lambda: (gj.gasloc(topology=gj.random_pairs(seed=4), axis_name="worker"), {}),
    "ring int8 fragments": lambda: (
        gj.gasloc(
            topology=gj.random_ring(), axis_name="worker", payload_dtype=jnp.int8, payload_block_size=16
        ),
        {"fragments": 2, "delay": 1},
    ),
    "spice": lambda: (gj.gasloc(None, gj.random_ring(peers=4), "worker", payload_density=0.003), {}),
    "diloco": lambda: (gj.diloco(axis_name="worker"), {}),
    "diloco int4": lambda: (gj.diloco(axis_name="worker", payload_dtype=jnp.int4, payload_block_size=32), {}),
}
# Few cases for each number of processes: starting and compiling is what costs.
CASES_OF = {3: ("pairs", "ring int8 fragments", "diloco"), 4: ("pairs", "spice", "diloco int4")}


def run(name: str, num_workers: int) -> tuple[gj.Round, gj.RoundState]:
    """Five rounds in which workers take different numbers of steps, on all devices there are."""
    outer, options = CASES[name]()
    mesh = gj.make_mesh(num_workers, devices=jax.devices()[:num_workers])
    round = gj.make_round(gj.make_local_step(loss_fn, optax.adamw(0.02)), outer, mesh, **options)
    state = round.init(make_params())
    for t in range(ROUNDS):
        steps = [2 + (t + n) % (MOST - 1) for n in range(num_workers)]
        state, _ = round(state, make_batches(num_workers, MOST, seed=t), steps)
    return round, state


def mixed_in_int4(num_workers: int) -> jax.Array:
    """Five exchanges on rings, of a leaf that is large enough to be quantized."""
    mixer = gj.gasloc(None, gj.random_ring(), "worker", payload_dtype="int4").mixer

    def on_worker():
        x = jax.random.normal(jax.random.key(jax.lax.axis_index("worker")), (1, 20_000))
        return jax.lax.fori_loop(0, ROUNDS, lambda t, x: mixer.mix(x, None, t)[0], x)

    mesh = gj.make_mesh(num_workers, devices=jax.devices()[:num_workers])
    return jax.jit(
        jax.shard_map(on_worker, mesh=mesh, in_specs=(), out_specs=jax.P("worker"), check_vma=False)
    )()


def main(port: str, num_processes: int, index: int, folder: str) -> None:
    jax.distributed.initialize(f"127.0.0.1:{port}", num_processes, index)
    assert jax.device_count() == num_processes
    found = {"int4": np.asarray(mixed_in_int4(num_processes).addressable_data(0))}
    for name in CASES_OF[num_processes]:
        round, state = run(name, num_processes)
        for path, x in state.params.items():
            (shard,) = x.addressable_shards
            assert shard.index[0].start == index
            found[f"{name}/{path}"] = np.asarray(shard.data)
        for path, x in round.mean_params(state).items():
            found[f"{name}/mean {path}"] = np.asarray(x.addressable_data(0))
        found[f"{name}/distance"] = np.asarray(round.consensus_distance(state).addressable_data(0))
    mesh = jax.make_mesh((num_processes,), ("data",), axis_types=(jax.sharding.AxisType.Auto,))
    step = scape_jax.make_train_step(loss_fn, scape_jax.adams(0.1, axis_name="data"), mesh)
    longer = make_params() | ({"embedding": np.ones((9, 3), np.float32)} if index else {})
    for name, params in (("seed", make_params(seed=index)), ("shape", longer)):
        for kind, init in (("round", round.init), ("step", step.init)):
            try:
                init(params)
            except ValueError as error:
                found[f"{name} of a {kind}"] = np.array(str(error))
    np.savez(Path(folder) / f"{index}.npz", **found)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4])
