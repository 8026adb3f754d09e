"""The options of `scape`: one definition, and both spellings of those that have two."""

import dataclasses
import inspect

import jax.numpy as jnp
import pytest

import scape_jax
from scape_jax._scape.options import ScapeOptions


@pytest.mark.parametrize(
    ("documented", "older"),
    [
        ({"block_size": "leaf"}, {"selection": "leaf"}),
        ({"sharded": jnp.float32}, {"sharded": True, "working_dtype": jnp.float32}),
        ({"skip_nonfinite": "kept"}, {"finite_check": "kept"}),
        ({}, {"density": None, "block_size": None, "payload_dtype": None, "mask_every": None}),
    ],
    ids=str,
)
def test_both_spellings_are_one_option(documented, older):
    assert ScapeOptions(**documented) == ScapeOptions(**older)


def test_signature_and_options_have_the_same_defaults():
    """Numbers that fix shapes are None in the signature: optax.inject_hyperparams would trace any other default."""
    parameters = inspect.signature(scape_jax.scape).parameters
    for field in dataclasses.fields(ScapeOptions):
        default = parameters[field.name].default
        assert default == field.default or (default is None and field.name in scape_jax.STATIC_ARGS)
