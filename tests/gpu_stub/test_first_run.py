"""What a user runs first launches its kernels on the right buffers, and reaches the losses of a CPU. CI runs this file."""

import re

import pytest

from tests.gpu_stub.stub import COMPRESS, SCAPE
from tests.helpers import assert_close, long

pytestmark = long


def losses(output):
    first, *others = map(float, re.findall(r"loss (\S+)", output))
    assert others[-1] < 0.8 * first
    return [first, *others]


@pytest.mark.parametrize(("name", "kernels"), [("compress", COMPRESS), ("chain", SCAPE)])
def test_a_method_in_a_chain(machine, name, kernels):
    machine.devices, script = 2, ("-m", f"tests.gpu_stub.{name}_process")
    output = machine.run(*script)
    assert machine.log().kernels_in_training() == kernels, output
    assert_close(losses(output), losses(machine.run_on_cpu(*script)), "loss on a GPU")
