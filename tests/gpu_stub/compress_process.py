"""Trains with `compress` on nodes, and on the stub checks the bytes that `traffic` counts."""

import jax
import numpy as np
import optax

import scape_jax
from tests.gpu_stub.log import Log

nodes = max(jax.process_count(), min(2, jax.device_count()))
tx = optax.chain(scape_jax.compress(axis_name="data"), optax.clip_by_global_norm(1.0), optax.adamw(0.01))
grad_fn = scape_jax.value_and_grad(lambda w, x: ((x @ w - x) ** 2).mean(), axis_name="data")


def make_batch(i):
    return jax.device_put(np.random.default_rng(i).random((64, 128), "f"), jax.P(("data", "gpu")))


@jax.jit
def train_step(params, opt_state, batch):
    loss, grads = grad_fn(params, batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, loss


with jax.set_mesh(jax.sharding.Mesh(np.reshape(jax.devices(), (nodes, -1)), ("data", "gpu"))):
    params = jax.numpy.zeros((128, 128))
    opt_state = tx.init(params)
    grad_fn.check(params, make_batch(0))
    for i in range(20):
        params, opt_state, loss = train_step(params, opt_state, make_batch(i))
        print(f"step {i + 1}: loss {loss:.3f}")
    if jax.default_backend() == "gpu":
        arguments = jax.block_until_ready((params, opt_state, make_batch(0)))
        counted = scape_jax.traffic(train_step.lower(*arguments))["data", "gpu"]
        start = len(Log.current().of("nccl"))
        jax.block_until_ready(train_step(*arguments))
        assert Log.current().sent_bytes(start) == counted > 0
