"""Whole steps of onebit through its GPU kernels, interpreted, against steps in plain JAX."""

import functools
from typing import Any

import jax
import numpy as np
import pytest

import scape_jax
from _scape_common.mesh.shared_mesh import shared_mesh
from pallas_kernels._dispatch import interpret_mode
from scape_jax._onebit import backend
from tests.helpers import assert_bit_equal, assert_close, long
from tests.pallas_kernels.triton_on_cpu import needs_triton
from tests.scape_jax.side_by_side import linear_loss, make_batches, make_mesh, make_params, on_host, state_of
from tests.scape_jax.test_onebit import BLOCK, SHAPES, with_idle_parts

# Name -> the workers, settings.
CASES: dict[str, Any] = {
    "own devices": (lambda: make_mesh(2), {}),
    "warm-up": (lambda: make_mesh(3), {"density": 0.25, "density_warmup_steps": 2, "linger": 1}),
    "alone": (lambda: make_mesh(1), {"density": 0.125, "clip_norm": None}),
    "one device": (lambda: shared_mesh({"data": 4}, jax.devices()[:1]), {"density": 0.5}),
    "two devices": (lambda: shared_mesh({"data": 4}, jax.devices()[:2]), {}),
}


def steps(case: str, implementation: str | None) -> list[Any]:
    """(parameters, state) after each of five steps, of which the third is skipped."""
    mesh, settings = CASES[case][0](), CASES[case][1] | {"implementation": implementation}
    tx = scape_jax.onebit(0.01, weight_decay=0.1, block_size=BLOCK, axis_name="data", **settings)
    step, params = scape_jax.make_train_step(linear_loss, tx, mesh), make_params(shapes=SHAPES)
    batches = with_idle_parts(make_batches(mesh.size, 5, shapes=SHAPES), mesh.size)
    batches[2]["a"][-1, 0, 0] = np.inf
    state, records = step.init(params), []
    kind = scape_jax.LingeringOneBitState if "linger" in settings else scape_jax.OneBitState
    for batch in batches:
        params, state, _ = step(params, state, batch)
        for x in jax.tree.leaves(params):
            assert len({np.array(shard.data).tobytes() for shard in x.addressable_shards}) == 1
        records.append(on_host((params, state_of(state, kind)._replace(stats=None))))
    assert_bit_equal(records[2], records[1])
    return records


@functools.cache
def plain_steps(case: str) -> list[Any]:
    return steps(case, "xla")


@long
@needs_triton
@pytest.mark.parametrize("case", ["warm-up", "alone", "one device", "two devices"])
def test_kernels_take_the_steps_of_plain_jax(case: str) -> None:
    with interpret_mode():
        found = steps(case, "triton")
    assert_close(found, plain_steps(case), "params")


@long
@pytest.mark.parametrize("case", ["own devices", "two devices"])
def test_a_step_that_was_traced_for_gpus_runs_on_cpus(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "_can_use_gpu_kernels", lambda *_: True)
    assert_close(steps(case, None), plain_steps(case), "params")


def test_named_kernels_are_refused_where_there_are_none() -> None:
    with pytest.raises(NotImplementedError, match="written in Triton"):
        scape_jax.onebit(0.01, implementation="pallas")
    with pytest.raises(NotImplementedError, match="rows of 64 entries"):
        scape_jax.onebit(0.01, block_size=64, implementation="triton")
    with pytest.raises(ValueError, match="implementation must be"):
        scape_jax.onebit(0.01, implementation="cuda")
