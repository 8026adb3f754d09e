"""The side of peers.py that times an update as step.py does: of 25.5 M parameters, by one worker of 8 or a single one."""

from collections.abc import Callable

import jax
import numpy as np
import optax

import scape_jax
from scripts.bench._peers.task import LEARNING_RATE, WEIGHT_DECAY, Task, serve
from scripts.bench.step import llama_like, updater


def make_step(task: Task) -> Callable[[], float]:
    """`task.form` is an optimizer with its density, and behind a comma "alone" for a single worker."""
    name, *density = task.form.split(",")[0].split(" d=")
    if name == "optax":
        tx = optax.chain(
            optax.clip_by_global_norm(1.0), optax.adamw(LEARNING_RATE, weight_decay=WEIGHT_DECAY)
        )
    else:
        scape_jax.keep_heap()
        tx = getattr(scape_jax, name)(LEARNING_RATE, *map(float, density), weight_decay=WEIGHT_DECAY)
    rng, like = np.random.default_rng(0), jax.eval_shape(lambda: llama_like(25))
    params, *grads = jax.tree.map(
        lambda x: jax.numpy.array(1e-3 * rng.standard_normal(x.shape, np.float32)), [like] * 3
    )
    final = {"level": tx.final_level} if getattr(tx, "final_level", 0) else {}
    once = updater(tx, params, grads, 1 if "alone" in task.form else 8, 3, name != "optax", **final)
    return lambda: 0 * once()  # there is no loss


if __name__ == "__main__":
    serve(make_step)
