"""The strikes of scripts/bench/standstill.py without the runs: their settings, and what counts as a right end."""

import pytest

from scape_gasloc.commands import pretrain
from scripts.bench import standstill


@pytest.mark.parametrize("method", standstill.METHODS)
def test_the_runs_have_settings_that_fit(method):
    config, _ = pretrain.parse([*standstill.arguments_of(standstill.Settings(method=method, processes=3))])
    assert (config.mesh.data * config.mesh.worker, config.data.global_batch) == (3, 12)


@pytest.mark.parametrize(
    ("strike", "codes", "right"),
    [
        ("stop", [0, 0, 0], True),
        ("stop", [0, 75, 75], False),
        ("kill", [75, -9, 75], True),
        ("kill", [75, -9, 2], False),
        ("kill", [75, -9, -6], False),
        ("kill", [75, -9, None], False),
        ("kill", [0, 0, 0], True),  # it had ended before
    ],
)
def test_expected_exit_codes_are_recognized(strike, codes, right):
    assert standstill.is_right(strike, 1, codes) == right


def test_unknown_phases_are_named():
    with pytest.raises(ValueError, match=r"phases must be among starting, .* got dreaming, pairs and 2"):
        standstill.main(standstill.Settings(phases=("dreaming",)))
