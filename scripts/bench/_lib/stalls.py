"""Measures the time that rounds lose if a random worker stalls in each. As a program, it is a trainer that stalls."""

import itertools
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from typing import Any

import jax
import numpy as np

import gasloc_jax
from scape_gasloc.__main__ import main
from scape_gasloc.report import metrics
from scripts.bench._lib.tables import Row

_ROUNDS, _FIRST, _STALL_SECS = 65, 5, 1.0  # the first rounds compile, and are not timed
_TRAIN = (
    "train --config tiny --model.n_layers 1 --optimizer.name adamw --mesh.data 1 --data.length 16 --outer.local_steps 1 "
    f"--run.steps {_ROUNDS} --log.every 1 --eval.every 0 --eval.final_batches 1 --checkpoint.every 0"
)


def _stalled_workers(workers: int) -> np.ndarray:
    return np.random.RandomState(0).randint(workers, size=_ROUNDS)


def predicted_stalls(topology: gasloc_jax.Topology, workers: int) -> float:
    """Returns for how many stalls the last worker waits, if each waits for its peers alone."""
    pool, clocks = topology.build(workers), np.zeros(workers)
    for number, worker in list(enumerate(_stalled_workers(workers)))[_FIRST:]:
        clocks[worker] += 1
        clocks = np.where(pool.matrix(number) != 0, clocks, 0).max(axis=1)
    return float(clocks.max())


def _seconds(method: str, workers: int, stall_secs: float) -> float:
    """Returns the time from the start of the first timed round to the end of the last worker's last one."""
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        launch = f"-m scape_gasloc launch --loopback --workers {workers} --".split()
        flags = f"--outer.name {method} --mesh.worker {workers} --data.global_batch {workers}".split()
        trainer = [sys.executable, "-m", __name__, *_TRAIN.split(), *flags, "--run.folder", f"{folder}/run"]
        environment = os.environ | {"STALL_SECS": str(stall_secs), "STALL_CLOCKS": name}
        subprocess.run(
            [sys.executable, *launch, *trainer], env=environment, check=True, stdout=subprocess.DEVNULL
        )
        if len(metrics.series(metrics.read(folder / "run"), "loss")[0]) != _ROUNDS:
            raise ChildProcessError("the log lacks a line.")
        clocks = np.array([np.loadtxt(folder / str(index)) for index in range(workers)])
    return float(clocks[:, -1].max() - clocks[:, _FIRST - 1].max())


def measure(workers: int) -> Row:
    """Returns the seconds that DiLoCo and GASLoC lose, with so many processes of the trainer."""
    lost = {x: _seconds(x, workers, _STALL_SECS) - _seconds(x, workers, 0) for x in ("diloco", "gasloc")}
    predicted = predicted_stalls(gasloc_jax.random_pairs(), workers) / predicted_stalls(
        gasloc_jax.complete(), workers
    )
    return {
        "processes": workers,
        "DiLoCo loses (s)": f"{lost['diloco']:.1f}",
        "GASLoC loses (s)": f"{lost['gasloc']:.1f}",
        "ratio": f"{lost['gasloc'] / lost['diloco']:.2f}",
        "by the graph alone": f"{predicted:.2f}",
    }


def _train_with_stalls() -> Any:
    """Runs the trainer, whose exchange first sleeps on the stalled worker, and afterwards notes the time."""
    index, exchange, numbers = int(os.environ["JAX_PROCESS_ID"]), gasloc_jax.Round.exchange, itertools.count()

    def stall_and_exchange(self: gasloc_jax.Round, state: gasloc_jax.RoundState) -> gasloc_jax.RoundState:
        if (number := next(numbers)) >= _FIRST and _stalled_workers(self.num_workers)[number] == index:
            time.sleep(float(os.environ["STALL_SECS"]))
        state = jax.block_until_ready(exchange(self, state))
        with (pathlib.Path(os.environ["STALL_CLOCKS"]) / str(index)).open("a") as file:
            print(time.time(), file=file)
        return state

    gasloc_jax.Round.exchange = stall_and_exchange  # type: ignore[method-assign]
    return main()


if __name__ == "__main__":
    sys.exit(_train_with_stalls())
