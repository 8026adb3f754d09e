"""What XLA's GPU compiler makes of the exchange of `compress`, for 8 H100s, without a GPU."""

import pytest

from tests.gpu_compile import compile_compress, deviceless
from tests.helpers import long

pytestmark = long


@pytest.fixture(scope="module")
def reports(compiler):
    lines = deviceless.run("tests.gpu_compile.compile_compress", *compile_compress.PROGRAMS, "check_vma")
    return {line["program"]: line for line in lines}


@pytest.mark.parametrize("name", ["bits=2", "bits=1", "check_vma"])
def test_three_kernels_for_matrices_of_one_shape(reports, name):
    operations = reports[name]["operations"]
    assert (operations.count("split_tiles"), operations.count("join_tiles")) == (1, 2)


@pytest.mark.parametrize("name", ["bits=2", "bits=1"])
def test_the_kernels_save_bytes_and_spill_nothing(reports, name):
    assert reports[name]["moved"] <= 0.65 * reports["bits=2, plain XLA"]["moved"]
    assert not any(reports[name]["kernels"][x]["spill_stores"] for x in ("split_tiles", "join_tiles"))
    assert "split_tiles" not in reports["bits=2, plain XLA"]["operations"]
