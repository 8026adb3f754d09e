"""Prints the CPU seconds that tracing, and tracing with lowering, take for a converted step of a Flax transformer.

JAX_PLATFORMS=cpu JAX_NUM_CPU_DEVICES=4 PYTHONPATH=CHECKOUT python tests/scape_jax/time_tracing.py
"""

import itertools
import time

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn

import scape_jax


class Block(nn.Module):
    @nn.compact
    def __call__(self, x, _=None):
        x += nn.MultiHeadAttention(4)(nn.RMSNorm()(x), mask=nn.make_causal_mask(x[..., 0]))
        return x + nn.Dense(128)(nn.gelu(nn.Dense(512)(nn.RMSNorm()(x)))), None


class Model(nn.Module):
    is_scanned: bool

    @nn.compact
    def __call__(self, tokens):
        x = nn.Embed(256, 128)(tokens)
        if self.is_scanned:
            x, _ = nn.scan(nn.remat(Block), {"params": 0}, split_rngs={"params": True}, length=12)()(x, None)
        for _ in range(0 if self.is_scanned else 12):
            x, _ = Block()(x)
        return nn.Dense(256)(x)


def seconds(is_scanned, is_masked, is_whole_step):
    model, tokens = Model(is_scanned), jax.ShapeDtypeStruct((16, 32), jnp.int32)
    params = jax.eval_shape(model.init, jax.random.key(0), tokens)
    tx = optax.chain(scape_jax.compress("data"), optax.adamw(1e-3))
    state = jax.eval_shape(tx.init, params)

    def loss_fn(params, tokens):
        losses = optax.softmax_cross_entropy_with_integer_labels(model.apply(params, tokens), tokens)
        return (losses * (tokens > 0)).sum() / (tokens > 0).sum() if is_masked else losses.mean()

    def step(params, state, tokens):
        loss, grads = scape_jax.value_and_grad(loss_fn, axis_name="data")(params, tokens)
        return loss, tx.update(grads, state, params) if is_whole_step else grads

    jax.clear_caches()
    start = time.process_time()
    traced = jax.jit(step).trace(params, state, tokens)
    middle = time.process_time()
    traced.lower()
    return middle - start, time.process_time() - start


if __name__ == "__main__":
    jax.set_mesh(jax.sharding.Mesh(jax.devices(), ("data",)))
    print("scanned masked whole_step  tracing  with_lowering")
    for case in itertools.product([False, True], repeat=3):
        print(*(f"{x!s:7}" for x in case), *(f"{x:8.2f}" for x in min(seconds(*case) for _ in range(2))))
