"""A step traces an optimizer to check its exchange, unless that is SCAPE alone over the step's axis."""

import jax.numpy as jnp
import optax
import pytest

import scape_jax
from scape_jax._train_step import layout


@pytest.mark.parametrize(
    "axis_name, wrap, is_checked",
    [("data", lambda tx: tx, False), (None, lambda tx: tx, True), ("data", optax.chain, True)],
    ids=["alone", "without the axis", "in a chain"],
)
def test_only_scape_itself_is_spared_the_check(axis_name, wrap, is_checked, monkeypatch):
    checks = []
    monkeypatch.setattr(layout, "check_exchange", lambda *arguments: checks.append(arguments))
    tx = wrap(scape_jax.scape(0.01, axis_name=axis_name))
    step = scape_jax.make_train_step(lambda params, batch: (batch @ params["w"]).mean(), tx, 2)
    step.abstract_state({"w": jnp.ones((8, 8))})
    assert bool(checks) == is_checked
