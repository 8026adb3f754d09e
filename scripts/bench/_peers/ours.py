"""Our side of peers.py: the trainer's model and step."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import scape_jax
from scape_gasloc import models
from scape_gasloc.config import ModelConfig
from scripts.bench._peers.task import B1, B2, LEARNING_RATE, WEIGHT_DECAY, Task, serve


def model_of(task: Task) -> models.Config:
    shape: dict[str, Any] = {
        name: getattr(task, name) for name in ("vocab_size", "n_layers", "width", "n_heads")
    }
    return ModelConfig("tiny_gpt", max_length=task.length, ff_width=4 * task.width, **shape).build()


def make_step(task: Task) -> Callable[[], float]:
    if task.form == "heap kept":
        scape_jax.keep_heap()
    model, mesh = model_of(task), Mesh(np.array(jax.devices()), ("data",))
    tx = scape_jax.adamw(LEARNING_RATE, b1=B1, b2=B2, weight_decay=WEIGHT_DECAY, axis_name="data")
    train_step = scape_jax.make_train_step(models.loss_fn(model), tx, mesh, axis_name="data")
    params = models.init_params(model, sharding=NamedSharding(mesh, PartitionSpec()))
    state = train_step.init(params)
    batch = {"tokens": jax.device_put(task.tokens(), NamedSharding(mesh, PartitionSpec("data")))}

    def step() -> float:
        nonlocal params, state
        params, state, metrics = jax.block_until_ready(train_step(params, state, batch))
        return float(metrics["loss"])

    return step


if __name__ == "__main__":
    serve(make_step)
