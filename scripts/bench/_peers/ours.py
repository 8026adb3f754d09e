"""Our side of peers.py: the trainer's model and step."""

import os
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import scape_jax
from scape_gasloc import models
from scape_gasloc.config import ModelConfig
from scape_gasloc.config._model_section import section_for
from scape_gasloc.evaluate.trained import hf_here
from scripts.bench._peers.task import B1, B2, LEARNING_RATE, WEIGHT_DECAY, Task, serve


def model_of(task: Task) -> models.Config:
    shape: dict[str, Any] = {
        name: getattr(task, name) for name in ("vocab_size", "n_layers", "width", "n_heads")
    }
    return ModelConfig("tiny_gpt", max_length=task.length, ff_width=4 * task.width, **shape).build()


def _model_and_params(task: Task, sharding: NamedSharding) -> tuple[models.Config, Any]:
    if not task.pretrained:
        return model_of(task), models.init_params(model_of(task), sharding=sharding)
    shape, params = models.import_hf(hf_here(task.pretrained))
    return ModelConfig(**section_for(shape, "tiny"), dtype="float32").build(), jax.device_put(
        params, sharding
    )


def linear_loss(params: Any, batch: Any) -> jax.Array:
    # Without a factor that XLA does not know, the noise itself would serve as the gradient.
    products = jax.tree.map(lambda x, y: (x * y[0]).sum(), params, batch["noise"])
    return batch["tokens"][0, 0] * sum(jax.tree.leaves(products))


def make_step(task: Task) -> Callable[[], float]:
    """`task.form` is adamw, "heap returned" for the same without `keep_heap`, onebit or "whitened onebit"."""
    if task.form != "heap returned":
        scape_jax.keep_heap()
    if task.processes > 1:
        address = os.environ["JAX_COORDINATOR_ADDRESS"]
        local: dict[str, Any] = {
            "cluster_detection_method": "deactivate",
            "coordinator_bind_address": address,
        }
        jax.distributed.initialize(address, task.processes, task.rank, **local)
    mesh = Mesh(np.array(jax.devices()), ("data",))
    whole, split = (NamedSharding(mesh, spec) for spec in (PartitionSpec(), PartitionSpec("data")))
    model, params = _model_and_params(task, whole)
    options: dict[str, Any] = {"weight_decay": WEIGHT_DECAY, "axis_name": "data"}
    tx: Any = scape_jax.adamw(LEARNING_RATE, b1=B1, b2=B2, **options)
    if task.form.endswith("onebit"):
        tx = scape_jax.onebit(LEARNING_RATE, **options)
    if task.form.startswith("whitened"):
        tx = optax.chain(scape_jax.whiten(), tx)
    train_step = scape_jax.make_train_step(
        linear_loss if task.is_linear else models.loss_fn(model), tx, mesh, axis_name="data"
    )
    state = train_step.init(params)
    batch = {"tokens": jax.make_array_from_process_local_data(split, task.tokens())}
    if task.is_linear:
        normal = np.random.default_rng(task.rank).standard_normal
        batch["noise"] = jax.tree.map(
            lambda x: jax.make_array_from_process_local_data(split, normal((1, *x.shape), np.float32)), params
        )

    def step() -> float:
        nonlocal params, state
        params, state, metrics = jax.block_until_ready(train_step(params, state, batch))
        return float(metrics["loss"])

    return step


if __name__ == "__main__":
    serve(make_step)
