"""A byte-level Llama of 0.1 M parameters on the standard library's sources: its local step, text and held-out loss."""

from typing import Any

import jax
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

import gasloc_jax
from scape_gasloc import models
from scape_gasloc.config import WORKER_AXIS
from scape_gasloc.data._loader import eval_batches, make_loader
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.evaluate import evaluate
from scape_gasloc.train.mesh import make_mesh
from scripts.bench._lib.tables import Row
from scripts.bench._swarm.task import Plan

MODEL = models.LlamaConfig(
    vocab_size=257, max_length=128, n_layers=2, width=64, n_heads=2, n_kv_heads=1, ff_width=176, tied_head=True,
    dtype="float32", scan_unroll=2,
)  # fmt: skip
_READERS = 4  # of a global batch


def graph_of(plan: Plan) -> gasloc_jax.Topology:
    """On the complete graph, GASLoC is DiLoCo bit for bit."""
    return gasloc_jax.complete() if plan.system == "diloco" else gasloc_jax.random_pairs(plan.seed)


def make_round(plan: Plan, workers: Any) -> Any:
    """Returns the round of a swarm, a mesh or a number of workers.

    Its AdamW has a constant rate after the warm-up, so that methods can be compared at any time.
    """
    adamw = optax.adamw(optax.linear_schedule(0.0, 3e-3, 100), b2=0.95, weight_decay=0.1)
    step = gasloc_jax.make_local_step(
        models.loss_fn(MODEL), optax.chain(optax.clip_by_global_norm(1.0), adamw)
    )
    nesterov = optax.sgd(0.7, momentum=0.9, nesterov=True)
    outer = gasloc_jax.gasloc(nesterov, graph_of(plan), WORKER_AXIS, payload_dtype=plan.payload)
    return gasloc_jax.make_round(step, outer, workers)


def text(plan: Plan, member: int) -> np.ndarray:
    """Returns a member's batches as (rounds, H, rows, length + 1). A fifth member reads on where the first one ends."""
    steps = plan.rounds * plan.local_steps
    with make_loader(
        prepare_stdlib().train,
        global_batch=plan.rows * _READERS,
        length=MODEL.max_length,
        seed=plan.seed,
        num_workers=_READERS,
        start_step=member // _READERS * steps,
        process_index=member % _READERS,
        process_count=_READERS,
    ) as loader:
        batches = np.stack([next(loader)["tokens"] for _ in range(steps)])
    return batches.reshape(plan.rounds, plan.local_steps, plan.rows, -1)


def held_out_loss(vector: Any) -> float:
    """Returns the loss on 192 sequences, for all parameters as one vector."""
    params = jax.device_put(ravel_pytree(models.init_params(MODEL))[1](vector), jax.devices()[0])
    batches = eval_batches(prepare_stdlib().validation, 32, MODEL.max_length, 6)
    result = evaluate(MODEL, params, batches, make_mesh(1), "data")
    assert result is not None
    return result.loss


def train_undisturbed(plan: Plan) -> list[Row]:
    """Trains in this process, without links or pauses. Returns the loss of the mean model every few rounds."""
    run_round = make_round(plan, plan.members)
    state, curve = run_round.init(models.init_params(MODEL, plan.seed)), []
    for done, batches in enumerate(np.stack([text(plan, n) for n in range(plan.members)], 1), 1):
        state, _ = run_round(state, {"tokens": batches}, plan.local_steps)
        if done % plan.every == 0 or done == plan.rounds:
            loss = held_out_loss(ravel_pytree(run_round.mean_params(state))[0])
            curve.append({"round": done, "steps": done * plan.members * plan.local_steps, "loss": loss})
    return curve
