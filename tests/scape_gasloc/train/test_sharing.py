"""Runs whose workers share devices: when they do, the same numbers, checkpoints between both forms, memory."""

import io
import platform
import shutil
import subprocess
import sys

import jax
import pytest

from scape_gasloc.checkpoint import runs
from scape_gasloc.config import preset, update
from scape_gasloc.report import metrics, read_run, run_figure
from scape_gasloc.train import _memory, build, train
from scape_gasloc.train._sharing import devices_for, prepare_for
from tests.helpers import assert_close
from tests.scape_gasloc.runs_for_tests import environment, tiny, write_corpus

ROUNDS = {"outer.name": "gasloc", "mesh.worker": 4, "mesh.data": 1, "outer.local_steps": [3, 1, 2, 3]}
METHODS = {
    "gasloc": ROUNDS | {"optimizer.name": "adamw"},
    "scape": {},
    "onebit": {"optimizer.name": "onebit", "optimizer.density": 1.0},
    "scape in islands": ROUNDS | {"mesh.data": 2},
}
OF_THE_MACHINE = {"secs", "tokens_per_sec", "memory_bytes", "local_secs", "exchange_secs"}


@pytest.mark.long
@pytest.mark.parametrize("name", METHODS)
def test_same_metrics_and_checkpoints_that_pass_both_ways(name, tmp_path):
    config = tiny(
        write_corpus(tmp_path),
        run__steps=6,
        checkpoint__every=3,
        link__bandwidth="1mbit",
        link__step_secs=0.1,
    )
    setups = {n: build(update(config, METHODS[name] | {"mesh.workers_per_device": n})) for n in (1, 8)}
    assert [setup.mesh.size for setup in setups.values()] == [setups[1].config.mesh.workers, 1]

    def lines(form, folder, resume=False):
        assert train(setups[form], folder, resume=resume, out=io.StringIO()).exit_code == 0
        return [{k: v for k, v in line.items() if k not in OF_THE_MACHINE} for line in metrics.read(folder)]

    found = []
    for first, second in ((1, 8), (8, 1)):
        folder = runs.new_folder(update(setups[first].config, {"run.folder": str(tmp_path / str(first))}))
        found.append(lines(first, folder))
        shutil.rmtree(folder / "checkpoints" / "6")
        found.append(lines(second, folder, resume=True))
        found[-1].remove({"step": 4, "changes": [f"mesh.workers_per_device: {first} -> {second}"]})
    assert found[0][-1]["simulated_secs"] > 0.6
    assert "loss over simulated time" in [axes.get_title() for axes in run_figure(read_run(folder)).axes]
    for other in found[1:]:
        assert_close(other, found[0], "model")


@pytest.mark.parametrize(
    ("changes", "available", "taken"),
    [
        ({}, 1, 1),
        ({}, 4, 4),
        ({}, 12, 8),
        ({"mesh.workers_per_device": 1}, 1, 8),
        ({"mesh.workers_per_device": 4}, 3, 2),
        ({"mesh.workers_per_device": 100}, 8, 1),
        ({"mesh.worker": 2, "mesh.data": 4}, 2, 2),
        ({"mesh.tensor": 2}, 1, 16),
    ],
)
def test_run_picks_the_right_number_of_devices(changes, available, taken):
    assert devices_for(update(preset("gasloc134m"), changes), available) == taken


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({}, "Use --mesh.worker 9, or --mesh.workers_per_device 4 for 2 of the devices"),
        ({"mesh.workers_per_device": 3}, "Use one of 1, 2, 4, 8"),
        ({"mesh.workers_per_device": 2, "mesh.worker": 2, "mesh.data": 4}, "Use one of 1, 4, 8"),
        ({"mesh.workers_per_device": 2, "mesh.fsdp": 2}, "cannot share devices with mesh.fsdp"),
        (
            {"mesh.workers_per_device": 2, "optimizer.offload": "on"},
            "cannot share devices with optimizer.offload",
        ),
    ],
)
def test_what_three_devices_cannot_run_says_what_fits(changes, message):
    with pytest.raises(ValueError, match=message):
        devices_for(update(preset("gasloc134m"), changes), 3)


def test_processes_do_not_share():
    with pytest.raises(ValueError, match="cannot share devices with several processes"):
        prepare_for(
            update(preset("tiny"), {"mesh.workers_per_device": 2, "run.keep_heap": False}), processes=2
        )


@pytest.mark.parametrize(("card_bytes", "advice"), [(80e9, None), (24e9, "it fits with --mesh.worker")])
def test_gasloc134m_fits_on_one_gpu_or_gets_advice(card_bytes, advice, monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    monkeypatch.setattr(_memory, "device_bytes", lambda: 0.75 * card_bytes)
    problem = _memory.memory_problem(preset("gasloc134m"))
    assert problem is None if advice is None else advice in problem


HEAP = """
import resource, sys, numpy
from scape_gasloc.config import preset, update
from scape_gasloc.train import prepare_for

def resident_bytes():
    return int(open("/proc/self/statm").read().split()[1]) * resource.getpagesize()

for keep in (False, True):
    prepare_for(update(preset("tiny"), {"run.keep_heap": keep}))
    before = resident_bytes()
    numpy.ones(200_000_000, numpy.uint8)
    assert (resident_bytes() - before > 100e6) == keep
"""


@pytest.mark.long
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has the settings")
def test_freed_memory_stays_with_the_process_unless_told_otherwise():
    subprocess.run([sys.executable, "-c", HEAP], env=environment(), check=True)
