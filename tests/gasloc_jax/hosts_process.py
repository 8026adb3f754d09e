"""One of two processes with two workers each, which takes a step with gossip before the other begins.

Usage: python -m tests.gasloc_jax.hosts_process PORT 2 INDEX FOLDER
"""

import json
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

import gasloc_jax as gj

BATCH = np.random.default_rng(0).standard_normal((16, 8), np.float32)


def metrics_of(x):
    is_chosen = x > 0.5
    masked = (x * is_chosen).sum() / is_chosen.sum()
    return {"mean": x.mean(), "count": (x > 0).sum(), "max": x.max(), "masked": masked, "spread": x.std()}


def train(w, x):
    return w - 0.1 * jax.grad(lambda w: jnp.mean((x @ w - 1) ** 2))(w), metrics_of(x)


def main(port: str, count: int, index: int, folder: Path) -> None:
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    jax.distributed.initialize(f"127.0.0.1:{port}", count, index)
    step = gj.with_gossip(train, gj.gasloc(axis_name="data", group_size=2), local_steps=4)
    w = step.init(np.zeros((8, 256), np.float32))
    text = step.lower(w, BATCH).compile().as_text()
    w, _ = jax.block_until_ready(step(w, BATCH))  # which compares the hosts' batches
    while index and not (folder / "ahead").exists():
        time.sleep(0.05)
    w, metrics = jax.block_until_ready(step(w, BATCH))
    (folder / "ahead").touch()
    found = {"hlo": text, "own": metrics | {"count": metrics["count"].local}, "all": step.all_reduce(metrics)}
    try:
        found["share"] = int(metrics["count"])
    except TypeError as error:
        found["share"] = str(error)
    for _ in range(2):
        w, _ = step(w, BATCH)
    found["distance"] = step.consensus_distance(w)
    (folder / f"{index}.json").write_text(json.dumps(found, default=float))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]))
