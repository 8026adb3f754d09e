"""Trains with `optax.chain(scape(...))` in a user's own step, and prints the losses."""

import sys

import jax
import numpy as np
import optax

import scape_jax

implementation = sys.argv[1] if sys.argv[1:] else None
# The kernel writes two buffers in place beside a new one.
scape = scape_jax.scape(
    0.01,
    block_size=256,
    rule="paper",
    density_warmup_steps=0,
    clip_norm=0.05,
    axis_name="data",
    implementation=implementation,
)
tx = optax.chain(scape, optax.scale(0.5))
grad_fn = scape_jax.value_and_grad(lambda w, x: ((x @ w - x) ** 2).mean(), axis_name="data")


@jax.jit
def train_step(params, opt_state, batch):
    loss, grads = grad_fn(params, batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, loss


with jax.set_mesh(jax.sharding.Mesh(np.array(jax.devices()), ("data",))):
    params = jax.device_put(np.zeros((40, 40), "f"), jax.P())
    opt_state = tx.init(params)
    for i in range(6):
        batch = jax.device_put(np.random.default_rng(i).random((16, 40), "f"), jax.P("data"))
        params, opt_state, loss = train_step(params, opt_state, batch)
        print(f"loss {loss:.5f}")
