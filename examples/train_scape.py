"""Trains a small Flax transformer with SCAPE on the source of Python's standard library. docs/scape.md explains it.

    python examples/train_scape.py
    python examples/train_scape.py --hosts 2 --host 0 --coordinator FIRST_HOST:1234    # and --host 1 on the second

Each host is one worker. On a single host each device is, and a CPU emulates four. If you stop the script, the same command
resumes it. Hosts that share no home folder need the same SCAPE_SECRET.
"""

import argparse
import sysconfig
from pathlib import Path

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
from flax import nnx

import scape_jax

LENGTH, WIDTH, LAYERS, ROWS_PER_DEVICE = 64, 64, 2, 2

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--steps", type=int, default=3000)
parser.add_argument("--every", type=int, default=500, help="steps between evaluations and checkpoints")
parser.add_argument(
    "--folder", type=Path, default="runs/scape-example", help="for checkpoints, on a shared disk"
)
parser.add_argument("--text", type=Path, help="a text file to train on, equal on all hosts")
parser.add_argument("--hosts", type=int, help="number of processes, which Slurm and Open MPI supply")
parser.add_argument("--host", type=int, help="number of this process, which Slurm and Open MPI supply")
parser.add_argument("--coordinator", help="HOST:PORT of process 0, which Slurm and Open MPI supply")
args = parser.parse_args()

jax.config.update("jax_num_cpu_devices", max(1, 4 // (args.hosts or 1)))
hosts = scape_jax.join_hosts(args.coordinator, args.hosts, args.host)
# The slow links lie along "data". The devices of a host share one, so together they are one worker.
workers = hosts if hosts > 1 else jax.device_count()
mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (workers, -1)), ("data", "gpu"))
jax.set_mesh(mesh)

files = [args.text] if args.text else sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
text = np.frombuffer(b"".join(file.read_bytes() for file in files), np.uint8)  # a token is a byte
train_text, validation_text = np.split(text, [len(text) * 19 // 20])


def make_batch(text: np.ndarray, seed: int, rows_per_device: int) -> jax.Array:
    """Draws the same global batch on every host, of which each device keeps its own rows."""
    starts = np.random.default_rng(seed).integers(
        len(text) - LENGTH, size=rows_per_device * jax.device_count()
    )
    tokens = text[starts[:, None] + np.arange(LENGTH + 1)].astype(np.int32)
    sharding = jax.NamedSharding(mesh, jax.P(("data", "gpu")))
    return jax.make_array_from_callback(tokens.shape, sharding, lambda rows: tokens[rows])


class Block(nnx.Module):
    def __init__(self, rngs: nnx.Rngs):
        self.attention_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(4, WIDTH, use_bias=False, decode=False, rngs=rngs)
        self.mlp_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x += self.attention(self.attention_norm(x), mask=nnx.make_causal_mask(x[..., 0]))
        return x + self.down(nnx.gelu(self.up(self.mlp_norm(x))))


class Transformer(nnx.Module):
    def __init__(self, rngs: nnx.Rngs):
        self.embed = nnx.Embed(256, WIDTH, rngs=rngs)
        self.position = nnx.Embed(LENGTH, WIDTH, rngs=rngs)
        self.blocks = nnx.Sequential(*(Block(rngs) for _ in range(LAYERS)))
        self.norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.head = nnx.Linear(WIDTH, 256, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens) + self.position(np.arange(tokens.shape[1]))
        return self.head(self.norm(self.blocks(x)))


def loss_fn(model: Transformer, tokens: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(model(tokens[:, :-1]), tokens[:, 1:]).mean()


@nnx.jit
def train_step(model: Transformer, optimizer: nnx.Optimizer, tokens: jax.Array) -> jax.Array:
    # nnx.value_and_grad would all-reduce the dense gradients before SCAPE sees them.
    grad_fn = scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=optimizer)
    loss, grads = grad_fn(model, tokens)
    optimizer.update(model, grads)
    return loss


schedule = optax.warmup_cosine_decay_schedule(0.0, 0.002, args.steps // 20, args.steps)
tx = optax.chain(
    scape_jax.scape(
        schedule,
        weight_decay=0.1,
        weight_decay_mask=lambda params: jax.tree.map(lambda x: x.ndim > 1, params),
        axis_name="data",
    )
)
model = Transformer(nnx.Rngs(0))
optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
evaluate, validation_batch = nnx.jit(loss_fn), make_batch(validation_text, 0, 64)
log = print if jax.process_index() == 0 else lambda *_: None

options = ocp.CheckpointManagerOptions(max_to_keep=2)
with ocp.CheckpointManager(args.folder.absolute(), options=options) as checkpoints:
    if start := checkpoints.latest_step() or 0:
        like = ocp.args.StandardRestore(nnx.state((model, optimizer)))
        nnx.update((model, optimizer), checkpoints.restore(start, args=like))
        log(f"resuming from step {start} in {args.folder}")
    for step in range(start + 1, args.steps + 1):
        loss = train_step(model, optimizer, make_batch(train_text, step, ROWS_PER_DEVICE))
        if step % args.every == 0 or step == args.steps:
            log(f"step {step}: loss {loss:.3f}, validation loss {evaluate(model, validation_batch):.4f}")
            checkpoints.save(step, args=ocp.args.StandardSave(nnx.state((model, optimizer))))

last_batch = make_batch(train_text, args.steps, ROWS_PER_DEVICE)
log(scape_jax.traffic(train_step.lower(model, optimizer, last_batch).compile()))
