"""What XLA's GPU compiler makes of the exchange of `compress`, for llama500m on 16 H100s, without a GPU."""

import pytest

from tests.gpu_compile import deviceless
from tests.helpers import long

pytestmark = long
PASSES = "project_strips", "measure_strips", "quantize_strips", "decode_strips", "subtract_strips"


@pytest.fixture(scope="module")
def reports(compiler):
    lines = deviceless.run("tests.gpu_compile.compile_compress", "bits=2", "check_vma")
    return {line["program"]: line for line in lines}


@pytest.mark.parametrize(("name", "stacks"), [("bits=2", 9), ("check_vma", 1)])
def test_each_stack_takes_five_passes_and_all_share_one_cholesky(reports, name, stacks):
    assert list(map(reports[name]["operations"].count, (*PASSES, "inverse_cholesky"))) == [stacks] * 5 + [1]


def test_memory_traffic_and_launches_stay_low_and_nothing_spills(reports):
    report = reports["bits=2"]
    assert report["moved"] < 53 and report["launches"] < 600 and report["temp"] < 3
    assert not any(x["spill_stores"] for name, x in report["kernels"].items() if name in PASSES)
