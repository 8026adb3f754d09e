"""rule="replay": AdamS where nothing waits. test_backends.py has the float64 reference."""

import jax
import jax.numpy as jnp
import pytest

import scape_jax
from tests.helpers import assert_close, long
from tests.scape_jax.side_by_side import (
    BLOCK,
    make_batches,
    make_params,
    make_step,
    one_program,
    run,
)


def replay(density=0.1, **options):
    settings = dict(block_size=BLOCK, axis_name="data", rule="replay") | options
    return one_program(scape_jax.scape(0.01, density, **settings))


@long
@pytest.mark.parametrize(
    ("rule", "dense", "density", "kind"),
    [
        ("replay", scape_jax.adams, 1.0, "exact"),
        ("replay_adam", scape_jax.adamw, 1.0, "params"),
        (
            "replay",
            scape_jax.adams,
            0.999,
            "params",
        ),  # the rule itself, with a mask that rounds to all entries
    ],
)
def test_where_nothing_waits_the_step_is_the_dense_one(rule, dense, density, kind, monkeypatch):
    monkeypatch.setenv("SCAPE_NATIVE", "0")  # the CPU kernel of adams rounds differently
    params, batches = make_params(), make_batches(2, 4)
    found = run(make_step(replay(density, rule=rule, density_warmup_steps=0), 2), params, batches)
    wanted = run(make_step(dense(0.01, axis_name="data"), 2), params, batches)
    assert_close(found[-1][0], wanted[-1][0], kind)


def test_as_many_bytes_as_the_paper_s_rule():
    params = {"w": jax.ShapeDtypeStruct((4096, 4096), jnp.float32)}
    sent = [
        scape_jax.wire_bytes(params, num_workers=64, density=0.1, rule=r).total_bytes
        for r in ("paper", "replay")
    ]
    assert sent[1] == pytest.approx(sent[0], rel=1e-4)
