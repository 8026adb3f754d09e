"""The memory check and its advice hold under XLA's real allocator, which here preallocates as it does for users."""

import re

from tests.helpers import long

pytestmark = long

RUN = (
    "train --config tiny --model.n_layers 1 --model.vocab_size 8192 --model.dtype float32 --model.attention xla "
    "--optimizer.name adamw --run.steps 2 --eval.every 0 --eval.final_batches 1 --eval.batch_size 2 --mesh.data 1 "
    "--mesh.platform gpu --log.telemetry False --data.global_batch 1024 --run.folder run"
).split()
MAIN = "from scape_gasloc.__main__ import main; main()"
DEFAULT_ALLOCATOR = {"XLA_PYTHON_CLIENT_PREALLOCATE": ""}


def run(machine, *arguments, before="pass"):
    machine.mib, machine.max_work = 2400, 100_000  # The run needs 93 % of that card.
    return machine.run_all(["-c", f"{before}; {MAIN}", *arguments], **DEFAULT_ALLOCATOR)[0]


def test_a_run_that_needs_nearly_the_whole_card_is_refused_with_flags_that_work(machine):
    code, output = run(machine, *RUN)
    assert code == 2 and "1.89 GB are available" in output, output
    code, output = run(machine, *RUN, *re.search(r"Here it fits with (.*) \(about", output)[1].split())
    assert code == 0 and "step 2/2" in output, output


def test_a_run_that_the_check_has_missed_ends_with_a_command_that_works(machine):
    blind = "from scape_gasloc.train import preflight; preflight.memory_problem = lambda config: None"
    code, output = run(machine, *RUN, before=blind)
    assert code == 2 and "ran out of memory" in output and "Traceback" not in output, output
    code, output = run(machine, "train", *re.search(r"to resume: .*(--resume .*)", output)[1].split())
    assert code == 0 and "step 2/2" in output, output


def test_the_share_is_fixed_unless_jax_has_started(machine):
    machine.mib = 20_000
    script = (
        "import os, jax; from scape_gasloc.train import _gpu_memory, mesh; {}; mesh.prepare_devices(1); "
        "print('share', round(_gpu_memory.device_bytes() / 2**20 / 20_000, 2), 'XLA_CLIENT_MEM_FRACTION' in os.environ)"
    )
    for before, share in (("pass", 0.9), ("jax.devices()", 0.75)):
        assert f"share {share} False" in machine.run("-c", script.format(before), **DEFAULT_ALLOCATOR)
