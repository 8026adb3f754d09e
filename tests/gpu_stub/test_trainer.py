"""The trainer's layouts and methods on stub GPUs reach the losses of a CPU, and send the bytes that `traffic` counts."""

import json
import re

import pytest

from gasloc_jax.swarm._access import free_address
from tests.gpu_stub.stub import COMPRESS, ONEBIT, ROOT, SCAPE, cache_folder
from tests.helpers import assert_close, long

pytestmark = long
# All matrices of the layer have one shape, so that they share their compiled kernels.
TINY = (
    "train --config tiny --model.n_layers 1 --model.dtype float32 --model.attention xla --run.steps 4 --log.every 1 "
    "--eval.final_batches 1 --data.length 16 --model.n_kv_heads 4 --model.ff_width 32 --mesh.data 2"
)
TWO_BITS = "--optimizer.name adamw --optimizer.bits 2"
GASLOC = "--outer.name gasloc --outer.local_steps 2 --outer.payload_dtype int8 --run.steps 6 --mesh.data 1"
GASLOC += " --optimizer.name adamw"
# Name -> devices, flags, and the kernels that must run.
RUNS = {
    "FSDP": (
        4,
        "--mesh.fsdp 2 --optimizer.rule paper --optimizer.block_size 1024 --optimizer.codec index",
        SCAPE | {"index_rows", "mask_rows"},
    ),
    "tensor parallelism with overlap": (4, f"--mesh.tensor 2 {TWO_BITS} --optimizer.overlap True", COMPRESS),
    "onebit": (2, "--optimizer.name onebit --optimizer.density 1", ONEBIT),
    "onebit on one device": (
        1,
        "--optimizer.name onebit --mesh.workers_per_device 2 --optimizer.density 0.25",
        ONEBIT,
    ),
    "sharded SCAPE": (2, "--optimizer.sharded True", set()),
    "SCAPE with offload": (
        2,
        "--optimizer.rule paper --optimizer.offload on --optimizer.implementation triton",
        SCAPE,
    ),
    "GASLoC with delay": (4, f"{GASLOC} --mesh.worker 4 --outer.delay 1", set()),
    "GASLoC in int4": (
        4,
        # One local step, because `traffic` counts FSDP's collectives once in a loop of unknown length.
        "--outer.name gasloc --outer.local_steps 1 --outer.payload_dtype int4 --outer.measure False "
        "--optimizer.name adamw --mesh.data 1 --mesh.worker 2 --mesh.fsdp 2",
        set(),
    ),
    "GASLoC in groups": (
        4,
        "--outer.name gasloc --outer.local_steps 1 --outer.group_size 2 --optimizer.name adamw "
        "--mesh.data 1 --mesh.worker 4 --outer.measure False",
        set(),
    ),
    "GASLoC with offload": (
        2,
        f"{GASLOC} --mesh.worker 2 --optimizer.offload on --outer.measure False",
        set(),
    ),
}


@pytest.fixture(autouse=True)
def shared_user_cache(machine, tmp_path_factory):
    """Prepares the corpus, and verifies each kernel, once for all runs."""
    (shared := tmp_path_factory.getbasetemp() / "stub-cache").mkdir(exist_ok=True)
    (machine.folder / "cache").symlink_to(shared)


def metric(folder, name):
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [line[name] for line in lines if name in line]


@pytest.mark.parametrize("name", RUNS)
def test_a_run_equals_that_on_a_cpu(machine, name):
    machine.devices, flags, kernels = RUNS[name]
    flags = f"{TINY} {flags}"
    output = machine.run(
        "-m", "tests.gpu_stub.trainer_process", *f"{flags} --mesh.platform gpu --run.folder gpu".split()
    )
    assert machine.log().kernels_in_training() == kernels
    given, counted = map(int, re.findall(r"NCCL (\d+), traffic (\d+)", output)[-1])
    assert given == counted and (given > 0) == (machine.devices > 1)
    plain = re.sub(r"--optimizer\.(offload|implementation) \w+", "", flags)
    machine.run_on_cpu("-m", "scape_gasloc", *f"{plain} --run.folder cpu".split())
    for loss in ("loss", "validation_loss"):
        assert_close(*(metric(machine.folder / run, loss) for run in ("gpu", "cpu")), "loss on a GPU")


def test_two_hosts_train_with_one_cache_and_resume_with_caches_on_separate_disks(machine):
    """At the second start, process 0 has programs in its cache that process 1 lacks."""
    for start, disk in (
        (
            f"{TINY} --optimizer.name onebit --optimizer.density 1 --mesh.platform gpu --run.folder run",
            cache_folder(),
        ),
        ("train --resume run --run.steps 5", "empty"),
    ):
        flags = f"{start} --coordinator {free_address()} --processes 2 --process"
        main = "import os; os.environ['JAX_COMPILATION_CACHE_DIR'] = %r; import scape_gasloc.__main__ as m; m.main()"
        (first_code, first), (second_code, second) = machine.run_all(
            *(["-c", main % str(x), *flags.split(), rank] for rank, x in enumerate((cache_folder(), disk)))
        )
        assert first_code == second_code == 0, first + second
        assert ("the compilation cache is off" in first) == (disk == "empty")
    assert not machine.log().faults() and machine.log().kernels_in_training() == ONEBIT
    assert len(losses := metric(machine.folder / "run", "loss")) == 5 and losses[-1] < losses[0]


def test_two_members_of_a_swarm_exchange(machine):
    flags = (
        f"-m scape_gasloc {TINY} {GASLOC} --mesh.platform gpu --swarm.join {free_address()} "
        "--swarm.wait_for 2 --swarm.wait_secs 100 --swarm.adapt False"
    )
    for code, output in machine.run_all(*([*flags.split(), "--run.folder", name] for name in "ab")):
        assert code == 0, output
    assert not machine.log().faults()
    for name in "ab":
        first, *_, last = metric(machine.folder / name, "loss")
        assert last < first and metric(machine.folder / name, "bytes_sent_total")[-1] > 0


@pytest.mark.weekly
def test_llama500m_reaches_its_sparse_steps(machine):
    """At full size the stub computes only the counters, and the last block of each kernel."""
    machine.devices, machine.max_work = 4, 1 << 20
    flags = (
        "--config llama500m --mesh.data 4 --data.source stdlib --data.global_batch 8 --data.accumulate 1 --run.steps 6 "
        "--optimizer.density_warmup_fraction 0.5 --log.every 1 --eval.final_batches 1 --run.folder run"
    )
    assert "513,590,784 parameters" in machine.run(ROOT / "scripts/pretrain.py", *flags.split())
    log, (dense, *_, sparse) = machine.log(), metric(machine.folder / "run", "wire_bytes")
    assert log.kernels_in_training() == SCAPE
    last = {x["kind"]: x["bytes"] for x in log.of("nccl") if x["bytes"] > machine.max_work}
    assert 1.5 * last["all-reduce"] + 3 * last["all-gather"] == sparse < dense / 8
