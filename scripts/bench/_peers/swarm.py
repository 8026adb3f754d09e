"""The side of peers.py that times an exchange between two members of a swarm, or a copy of as many bytes over plain TCP."""

import socket
import threading
import time
from collections.abc import Callable

import jax
import numpy as np
import optax

import gasloc_jax
import scape_jax
from _scape_common.memory.heap import trim_heap
from gasloc_jax.swarm._network import wait_until
from scape_gasloc import models
from scripts.bench._peers.ours import model_of
from scripts.bench._peers.task import LEARNING_RATE, Task, Timed, serve


def _connected(port: int, rank: int) -> socket.socket:
    if rank == 0:
        with socket.create_server(("127.0.0.1", port)) as server:
            return server.accept()[0]
    link = socket.socket()
    if not wait_until(lambda: link.connect_ex(("127.0.0.1", port)) == 0, 60.0):
        raise TimeoutError(f"nobody listens on port {port}.")
    return link


def _meet(link: socket.socket) -> None:
    """Returns when the other process has called it too."""
    link.sendall(b".")
    link.recv(1)


def _copy(link: socket.socket, size: int) -> Callable[[], Timed]:
    """In both directions at once, between buffers that are used again."""
    own, theirs = np.ones(size, np.uint8), np.ones(size, np.uint8)

    def step() -> Timed:
        _meet(link)
        began, sender = time.perf_counter(), threading.Thread(target=link.sendall, args=(own.data,))
        sender.start()
        link.recv_into(theirs.data, size, socket.MSG_WAITALL)
        sender.join()
        return Timed(time.perf_counter() - began, 0.0)

    return step


def make_step(task: Task) -> Callable[[], Timed]:
    """`task.form` is "tcp", "swarm", "trimmed" for a heap like the trainer's, or "transfer" to time that alone."""
    scape_jax.keep_heap()
    model, link = model_of(task), _connected(task.port, task.rank)
    if task.form == "tcp":
        return _copy(link, 4 * models.num_params(model))
    # The port is free again once the two are connected. The first to name it listens there.
    swarm = gasloc_jax.Swarm(f"tcp/127.0.0.1:{task.port}", wait_for=2, wait_secs=60, adapt=False)
    local_step = gasloc_jax.make_local_step(models.loss_fn(model), optax.adamw(LEARNING_RATE))
    run_round = gasloc_jax.make_round(local_step, gasloc_jax.gasloc(), swarm)
    state, batches = run_round.init(models.init_params(model)), {"tokens": task.tokens()[None, None]}
    trim = trim_heap if task.form == "trimmed" else lambda: None

    def step() -> Timed:
        nonlocal state
        state, metrics = run_round.local(state, batches, 1)
        _meet(link)
        began = time.perf_counter()
        trim()
        state = jax.block_until_ready(run_round.exchange(state))
        trim()
        secs = swarm.last.wait_secs if task.form == "transfer" else time.perf_counter() - began
        if swarm.round > 1 and not swarm.last.on_time:
            raise RuntimeError(f"the peer's proposal was not mixed. The last exchange was {swarm.last}.")
        _meet(link)
        return Timed(secs, float(np.mean(metrics["loss"])))

    return step


if __name__ == "__main__":
    serve(make_step)
