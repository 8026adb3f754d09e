"""What XLA's GPU compiler makes of the kernels of onebit, of its update and of whole steps, without a GPU."""

import pytest

from tests.gpu_compile import deviceless
from tests.gpu_compile.compile_onebit import CALLS, PLACES, UPDATES
from tests.helpers import long

pytestmark = long
MODULE = "tests.gpu_compile.compile_onebit"
LEAVES = 3  # that travel in bits


@pytest.fixture(scope="module")
def programs(compiler):
    names = [*UPDATES, *PLACES]
    return dict(zip(names, deviceless.run(MODULE, *names), strict=True))


def test_every_kernel_compiles_in_place_and_without_spills():
    reports = deviceless.run(MODULE, "triton")
    assert len(reports) == sum(len(specs) for _, specs, _ in CALLS.values())
    for report in reports:
        assert "error" not in report, report
        assert [name for name in report["operations"] if name != "fusion"] == [report["op"]]
        assert report["alias_bytes"] == report["donated_bytes"], report
        numbers = report["kernels"][report["op"]]
        assert numbers["spill_stores"] == numbers["spill_loads"] == numbers["stack"] == 0, report
        assert not numbers.get("races"), report
        # Room for three programs of four warps on a multiprocessor.
        assert numbers["registers"] <= 168, report


@pytest.mark.parametrize("name", UPDATES)
def test_the_update_moves_little_more_than_it_must(programs, name):
    """Another pass over the gradients, a copy of a residual, or signs that are stored in bytes would exceed this."""
    report = programs[name]
    counts, ratio = (
        [report["operations"].count(kernel) for kernel in CALLS],
        report["moved"] / report["floor"],
    )
    if "plain XLA" in name:
        assert not any(counts) and ratio > 2
    else:
        assert counts == [LEAVES, LEAVES, 1, LEAVES] and 1 <= ratio <= 1.1


@pytest.mark.parametrize("name", PLACES)
def test_kernels_run_wherever_a_device_has_its_own_arrays(programs, name):
    found = programs[name]
    assert found["kernels"] == PLACES[name][1]
    if name.startswith("warm-up"):
        assert found["temp"] < 2, "the branches must write residuals and momentum in place"
