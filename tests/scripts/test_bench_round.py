"""scripts/bench/round.py at its smallest."""

import pytest

from scripts.bench import round as bench
from tests.helpers import long


@long
def test_times_are_relative_to_the_first_method():
    methods = "diloco", "gasloc_1peer_fragments4"
    first, second = bench.main(
        bench.Settings(million=0.1, workers=2, local_steps=1, repeats=3, methods=methods)
    )
    assert first["exchange"].endswith("(1.00)") and first["round"].endswith("(1.00)")
    assert float(second["round"].split()[0]) > float(second["exchange"].split()[0]) > 0


def test_what_cannot_be_timed_is_refused():
    with pytest.raises(ValueError, match=r"methods must be among 'diloco', .*got 'dilico'"):
        bench.main(bench.Settings(methods=("dilico",)))
