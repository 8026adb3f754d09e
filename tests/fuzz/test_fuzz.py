"""A seeded minute of the fuzzer. `make fuzz` runs it for longer."""

import pytest

from tests.fuzz.programs import compose
from tests.fuzz.run import try_seed


@pytest.mark.parametrize("seed", [*range(30), 2147, 6349])  # with a penalty, and with draws, under gossip
def test_a_random_program_is_right_or_mixes_rows_and_is_refused(seed):
    outcome = try_seed(seed)
    allowed = ("right",) if outcome.is_independent else ("right", "refused")
    assert outcome.verdict in allowed, f"{outcome.route}: {outcome.detail}\n{compose(seed).source}"
