"""The simulation reproduces the SCAPE paper's dense steps, and misses its sparse ones by what the manual says."""

import pytest

from scripts.bench import paper_step_times


def test_the_papers_sparse_steps_follow_from_its_dense_ones():
    for (name, workers), secs in paper_step_times.DENSE_SECS.items():
        assert paper_step_times.step_secs(name, workers, None) == pytest.approx(secs, rel=1e-6)
    errors = sorted(row["error"] for row in paper_step_times.table())
    assert (errors[0], errors[-1]) == ("-26%", "-35%")
