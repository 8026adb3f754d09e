"""What a run's settings say of its workers: whether they can stay together."""

import functools
import re

import numpy as np
import pytest

from gasloc_jax import make_payload
from scape_gasloc import config as settings
from scape_gasloc.config._outer_optimizer import disagreement_growth, growth_warning, make_outer
from tests.gasloc_jax.test_consensus import expected_growth, nesterov_step


def config_of(name, workers, **outer):
    changes = {"outer.name": name, "mesh.worker": workers, "mesh.data": 1, "data.global_batch": workers}
    return settings.update(settings.preset("tiny"), changes | {f"outer.{k}": v for k, v in outer.items()})


@pytest.mark.parametrize(("rate", "momentum"), [(0.7, 0.9), (1.0, 0.9), (1.0, 0.0)])
def test_growth_of_nesterov_is_the_reference_s(rate, momentum):
    config = config_of("gasloc", 8, learning_rate=rate, momentum=momentum)
    expected = expected_growth(
        make_outer(config).pool(8), momentum, functools.partial(nesterov_step, rate=rate)
    )
    np.testing.assert_allclose(disagreement_growth(config), expected, rtol=1e-3)


@pytest.mark.parametrize(
    ("name", "outer", "told"),
    [
        ("noloco", {"momentum": 0.9}, r"factor of 1\.072 a round, 10\^0\.1 over the run, .* Use outer.momentum 0.8,"),
        ("gasloc", {"learning_rate": 1.0}, "factor of 1.045 a round, .* Use outer.momentum 0.8,"),
        ("gasloc", {"learning_rate": 3.0, "momentum": 0.0}, "Use a smaller outer.learning_rate, or a denser"),
    ],
)  # fmt: skip
def test_growing_disagreement_is_reported(name, outer, told):
    assert re.search(told, growth_warning(config_of(name, 8, **outer)))


@pytest.mark.parametrize("name", ["gasloc", "diloco", "noloco", "local_sgd", "local_dadam"])
@pytest.mark.parametrize("workers", [1, 2, 8])
def test_defaults_stay_together(name, workers):
    assert growth_warning(config_of(name, workers)) is None


@pytest.mark.parametrize(
    ("name", "outer", "told"),
    [
        ("gasloc", {}, "7.0 times"),
        ("diloco", {"learning_rate": 0.8, "momentum": 0.7}, "2.7 times"),
        ("gasloc", {"learning_rate": 0.9, "momentum": 0.2}, None),
        ("gasloc", {"local_steps": 30}, None),
        ("local_dadam", {"momentum": 0.9}, None),
    ],
)
def test_an_outer_step_for_long_rounds_is_reported_in_rounds_of_one_step(name, outer, told):
    warning = config_of(name, 8, **{"local_steps": 1} | outer).outer.step_warning()
    assert told in warning if told else warning is None


@pytest.mark.parametrize("random_signs", [False, None])
def test_rounds_take_the_stored_rotation(random_signs):
    stored = config_of("diloco", 4, payload_dtype="int4", random_signs=random_signs)
    assert make_outer(stored).mixer.payload == make_payload("int4", random_signs=random_signs)


def test_local_dadam_in_few_bits_is_plain_gossip_and_says_so():
    with pytest.warns(UserWarning, match="local_gossip"):
        assert make_outer(
            config_of("local_dadam", 4, topology="complete", payload_dtype="int4")
        ).mixer.averages


def test_spice_takes_its_peers_and_density():
    outer = make_outer(config_of("gasloc", 8, topology="random_ring", peers=4, payload_density=1 / 16))
    assert "SPICE with 256 of every 4096 entries, 5,632 bytes" in outer.describe(
        np.zeros(4096, np.float32), 8
    )


@pytest.mark.parametrize(
    ("name", "outer", "message"),
    [
        ("gasloc", {"peers": 4}, "outer.peers 4 needs --outer.topology random_ring"),
        ("gasloc", {"peers": 3, "topology": "random_ring"}, "outer.peers must be even"),
        ("gasloc", {"payload_density": 2.0}, "outer.payload_density must be in"),
        ("diloco", {"payload_density": 0.1}, "SPICE is --outer.name gasloc"),
        (
            "gasloc",
            {"payload_density": 0.1, "topology": "complete", "payload_dtype": "int4"},
            "int4 is too coarse",
        ),
    ],
)
def test_wrong_settings_of_spice_are_refused(name, outer, message):
    with pytest.raises(ValueError, match=message):
        config_of(name, 8, **outer)
