"""A seeded minute of the fuzzer. `make fuzz` runs it for longer."""

import pytest

from tests.fuzz.programs import compose
from tests.fuzz.run import try_seed

QUICK = [*range(8), 2147, 6349]  # The last two have a penalty, and draws, under gossip.


@pytest.mark.parametrize("seed", [*QUICK, *(pytest.param(x, marks=pytest.mark.long) for x in range(8, 30))])
def test_a_random_program_is_right_or_mixes_rows_and_is_refused(seed):
    outcome = try_seed(seed)
    allowed = ("right",) if outcome.is_independent else ("right", "refused")
    assert outcome.verdict in allowed, f"{outcome.route}: {outcome.detail}\n{compose(seed).source}"
