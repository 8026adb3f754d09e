"""Trains a small mixture of experts on the source of Python's standard library, with SCAPE, GASLoC or dense AdamW.

    python examples/train_experts.py --method scape

The model is written for the global batch and knows nothing of workers. It has scanned layers in bfloat16, attention in
`shard_map`, FSDP inside each worker and a balancing loss. A CPU emulates two workers of two devices each.
"""

import argparse
import sysconfig
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import P, lax

import gasloc_jax
import scape_jax

LENGTH, WIDTH, HEADS, LAYERS, EXPERTS, CHOSEN, ROWS = 64, 64, 4, 2, 4, 2, 16
BALANCE_WEIGHT = 0.01
BATCH = P(("data", "fsdp"))

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--method", choices=["scape", "gasloc", "dense"], default="scape")
parser.add_argument("--steps", type=int, default=1000)
args = parser.parse_args()

jax.config.update("jax_num_cpu_devices", 4)
mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (-1, 2)), ("data", "fsdp"))
jax.set_mesh(mesh)

files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
text = np.frombuffer(b"".join(file.read_bytes() for file in files), np.uint8)  # a token is a byte
train_text, validation_text = np.split(text, [len(text) * 19 // 20])


def make_batch(text: np.ndarray, seed: int, rows: int) -> jax.Array:
    starts = np.random.default_rng(seed).integers(len(text) - LENGTH, size=rows)
    return jax.device_put(text[starts[:, None] + np.arange(LENGTH + 1)].astype(np.int32), BATCH)


def init_params() -> Any:
    """Returns random float32 weights, each sharded over the devices of a worker."""
    rng = np.random.default_rng(0)

    def matrices(*shape: int) -> jax.Array:
        weights = rng.standard_normal(shape, np.float32) / np.float32(shape[-2] ** 0.5)
        return jax.device_put(weights, P(*[None] * (len(shape) - 2), "fsdp"))

    layers = {
        "qkv": matrices(LAYERS, WIDTH, 3 * WIDTH),
        "out": matrices(LAYERS, WIDTH, WIDTH),
        "router": matrices(LAYERS, WIDTH, EXPERTS),
        "up": matrices(LAYERS, EXPERTS, WIDTH, 2 * WIDTH),
        "down": matrices(LAYERS, EXPERTS, 2 * WIDTH, WIDTH),
    }
    embeddings = {"tokens": matrices(256, WIDTH), "positions": matrices(LENGTH, WIDTH)}
    return {"embed": embeddings, "layers": layers, "head": matrices(WIDTH, 256)}


def rms_norm(x: jax.Array) -> jax.Array:
    return (x * lax.rsqrt(jnp.mean(x * x, -1, jnp.float32, keepdims=True) + 1e-6)).astype(x.dtype)


@jax.shard_map(mesh=mesh, in_specs=BATCH, out_specs=BATCH)
def attention(qkv_BxLx3xHxD: jax.Array) -> jax.Array:
    """Runs on each device's rows, as a flash attention kernel must."""
    return jax.nn.dot_product_attention(*jnp.unstack(qkv_BxLx3xHxD, axis=2), is_causal=True)


def experts(layer: Any, x_TxD: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the chosen experts' output for each token, the balancing loss, and each expert's number of tokens."""
    gates_TxE = jax.nn.softmax((x_TxD @ layer["router"]).astype(jnp.float32))
    weights, choices = lax.top_k(gates_TxE, CHOSEN)
    order, loads = jnp.argsort(choices.ravel()), jnp.bincount(choices.ravel(), length=EXPERTS)
    hidden = jax.nn.gelu(lax.ragged_dot(x_TxD[order // CHOSEN], layer["up"], loads))
    outputs = lax.ragged_dot(hidden, layer["down"], loads)[jnp.argsort(order)]
    mixed = jnp.einsum("tkd,tk->td", outputs.reshape(-1, CHOSEN, WIDTH), weights.astype(x_TxD.dtype))
    return mixed, EXPERTS * jnp.sum(loads / choices.size * gates_TxE.mean(0)), loads


@jax.checkpoint
def block(x_BxLxD: jax.Array, layer: Any) -> tuple[jax.Array, tuple[jax.Array, jax.Array]]:
    layer = optax.tree.cast(layer, jnp.bfloat16)
    qkv = (rms_norm(x_BxLxD) @ layer["qkv"]).reshape(-1, LENGTH, 3, HEADS, WIDTH // HEADS)
    x_BxLxD += attention(qkv).reshape(x_BxLxD.shape) @ layer["out"]
    mixed, imbalance, loads = experts(layer, rms_norm(x_BxLxD).reshape(-1, WIDTH))
    return lax.with_sharding_constraint(x_BxLxD + mixed.reshape(x_BxLxD.shape), BATCH), (imbalance, loads)


def loss_fn(params: Any, tokens: jax.Array) -> tuple[jax.Array, tuple[jax.Array, jax.Array]]:
    """Returns the training loss, and beside it the cross-entropy and the busiest expert's load over the mean one."""
    x = params["embed"]["tokens"][tokens[:, :-1]] + params["embed"]["positions"][None]
    x, (imbalance, loads) = lax.scan(block, x.astype(jnp.bfloat16), params["layers"])
    logits = rms_norm(x).astype(jnp.float32) @ params["head"]
    cross_entropy = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()
    return cross_entropy + BALANCE_WEIGHT * imbalance.mean(), (cross_entropy, loads.max() / loads.mean())


schedule = optax.warmup_cosine_decay_schedule(0.0, 0.005, args.steps // 20, args.steps)
tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule, b2=0.95))
if args.method == "scape":
    tx = optax.chain(scape_jax.scape(schedule, density_warmup_steps=args.steps // 4, axis_name="data"))


@jax.jit
def train_step(params: Any, opt_state: Any, tokens: jax.Array) -> Any:
    if args.method == "scape":
        grad_fn = scape_jax.value_and_grad(
            loss_fn, has_aux=True, axis_name="data", look_ahead=(tx, opt_state)
        )
    else:
        grad_fn = jax.value_and_grad(loss_fn, has_aux=True)
    (loss, _), grads = grad_fn(params, tokens)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, loss


params = init_params()
opt_state, step, mean = tx.init(params), train_step, lambda params: params
if args.method == "gasloc":
    outer = gasloc_jax.gasloc(axis_name="data")
    step = gasloc_jax.with_gossip(train_step, outer, local_steps=10)
    (params, opt_state), mean = step.init(params, opt_state), step.mean

evaluate, validation_batch = jax.jit(loss_fn), make_batch(validation_text, 0, 8 * ROWS)
for i in range(1, args.steps + 1):
    params, opt_state, loss = step(params, opt_state, make_batch(train_text, i, ROWS))
    loss.block_until_ready()  # emulated devices can run out of threads if many steps wait
    if i % 100 == 0 or i == args.steps:
        _, (validation_loss, busiest) = evaluate(mean(params), validation_batch)
        print(
            f"step {i}: loss {loss:.3f}, validation loss {validation_loss:.3f}, busiest expert {busiest:.2f}"
        )
print(scape_jax.traffic(step.lower(params, opt_state, make_batch(train_text, 0, ROWS)).compile()))
