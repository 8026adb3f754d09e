"""The trainer's programs as a TPU or a GPU gets them, lowered on a machine that has neither."""

import dataclasses
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax._src.cudnn import fused_attention_stablehlo as cudnn
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.adapters.partition import partition_model
from _scape_common.mesh.shared_map import loop_over_workers, shared_map
from _scape_common.mesh.shared_mesh import shared_mesh
from scape_gasloc import models
from scape_gasloc.models import _attention
from scape_gasloc.train._build import make_step, mesh_of
from scape_gasloc.train._setup import batch_axes
from scape_gasloc.train.rounds import sharding_of_batches
from scape_gasloc.train.schedules import make_schedule
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import tiny

ROUND = {"optimizer__name": "adamw", "outer__name": "gasloc", "mesh__worker": 2, "mesh__data": 2}
# What a TPU's compiler knows, besides StableHLO itself.
KNOWN_CALLS = re.compile(r"Sharding|mhlo\.topk|xla\.sdy\.\w+|SPMD\w+|AllocateBuffer")


def exported(config, platform):
    """The step or round as text. `jax.export` refuses operations that have no lowering there."""
    _, step = make_step(config, make_schedule(config.schedule, config.run.steps), mesh_of(config))
    params, (rows, length) = (
        models.abstract_params(config.model.build()),
        (config.data.global_batch, config.data.length + 1),
    )
    state = step.abstract_state(params)
    if config.outer.name == "none":
        sharding = NamedSharding(step.mesh, PartitionSpec(batch_axes(step.mesh)))
        batch = {"tokens": jax.ShapeDtypeStruct((rows, length), np.int32, sharding=sharding)}
        params, rest = partition_model(step.abstract_params(params), step._wrt)
        program, arguments = step._build_program(None), (params, state, rest, batch)
    else:
        workers = config.mesh.worker
        shape = (workers, config.outer.steps_per_round, rows // workers, length)
        batch = {"tokens": jax.ShapeDtypeStruct(shape, np.int32, sharding=sharding_of_batches(step))}
        program, arguments = step._build.build_jit("round", state), (state, batch, np.ones(workers, np.int32))
    return jax.export.export(program, platforms=[platform])(*arguments).mlir_module()


@long
@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"model__dtype": "bfloat16"}, id="scape"),
        pytest.param({"optimizer__name": "onebit", "optimizer__density": 0.5}, id="onebit"),
        pytest.param({"optimizer__name": "adamw"}, id="adamw"),
        pytest.param(ROUND, id="round"),
        pytest.param({"optimizer__name": "adamw", "mesh__data": 2, "mesh__fsdp": 2}, id="fsdp"),
        pytest.param({"mesh__workers_per_device": 2}, id="shared"),
    ],
)
def test_a_tpu_gets_plain_xla(changes, monkeypatch):
    """No kernel in Pallas or Triton, and no cuDNN."""
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    jax.clear_caches()  # of traces for the CPU
    text = exported(tiny("unread", model__n_layers=1, **changes), "tpu")
    jax.clear_caches()
    assert "stablehlo.dot_general" in text
    assert not [
        name for name in re.findall(r"custom_call @([\w.$]+)", text) if not KNOWN_CALLS.fullmatch(name)
    ]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("shape", "together", "attention", "by_cudnn"),
    [
        ({"data": 4}, True, None, False),
        ({"data": 4}, True, "cudnn", True),
        ({"worker": 4, "data": 1}, True, None, False),
        ({"worker": 4, "data": 1}, False, None, True),
        ({"data": 4}, False, None, True),
    ],
)
def test_document_masks_lower_for_a_shared_gpu(shape, together, attention, by_cudnn, monkeypatch):
    """Under a vmap cuDNN's attention raises for a mask that all heads share. Workers in turns must not lose it."""
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(_attention, "capability", lambda: 9.0)
    monkeypatch.setattr(cudnn, "check_cudnn_version", lambda: 90700)
    monkeypatch.setattr(cudnn, "check_compute_capability", lambda least: True)
    monkeypatch.setattr(cudnn, "is_cuda_compute_capability_equal", lambda one: one == "9.0")
    changes = {
        "dtype": "bfloat16",
        "attention": attention,
        "n_layers": 1,
        "head_dim": 128,
    }  # which needs a mask
    config = dataclasses.replace(models.preset("demo"), **changes)
    workers, own = shared_mesh(shape, jax.devices()[:1], together=together), PartitionSpec(tuple(shape))
    of_worker = loop_over_workers(
        lambda params, batch: jax.grad(models.loss_fn(config))(params, batch)["embed"]["embedding"][...]
    )
    of_all = shared_map(of_worker, workers, (PartitionSpec(), own), own, apart=("worker",))
    batch = {"tokens": jnp.zeros((8, 65), jnp.int32), "documents": jnp.zeros((8, 64), jnp.int32)}
    with jax.numpy_rank_promotion("allow"):
        traced = jax.make_jaxpr(of_all)(models.abstract_params(config), batch)
    assert ("dot_product_attention_bwd" in str(traced)) == by_cudnn
