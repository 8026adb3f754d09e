"""What a user runs first launches its kernels on the right buffers, and reaches the losses of a CPU. CI runs this file."""

import re

from tests.gpu_stub.stub import COMPRESS, SCAPE
from tests.helpers import assert_close, long
from tests.test_readme import FIRST, SCRIPTS

pytestmark = long
ONE_MORE_STEP = """
    from tests.gpu_stub.log import Log
    arguments = jax.block_until_ready((params, opt_state, make_batch(0)))
    counted, start = scape_jax.traffic(train_step.lower(*arguments))["data", "gpu"], len(Log.current().of("nccl"))
    jax.block_until_ready(train_step(*arguments))
    assert Log.current().sent_bytes(start) == counted > 0
"""


def losses(output):
    first, *others = map(float, re.findall(r"loss (\S+)", output))
    assert others[-1] < 0.8 * first
    return [first, *others]


def test_the_script_of_the_readme(machine):
    machine.devices = 2
    output = machine.run("-c", SCRIPTS[FIRST] + ONE_MORE_STEP)
    assert machine.log().kernels_in_training() == COMPRESS, output
    assert_close(losses(output), losses(machine.run_on_cpu("-c", SCRIPTS[FIRST])), "loss on a GPU")


def test_scape_in_a_chain(machine):
    machine.devices, script = 2, ("-m", "tests.gpu_stub.chain_process")
    output = machine.run(*script)
    assert machine.log().kernels_in_training() == SCAPE, output
    assert_close(losses(output), losses(machine.run_on_cpu(*script)), "loss on a GPU")
