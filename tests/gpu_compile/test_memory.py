"""What a device holds between steps, by the program compiled for GPUs, is what the closed form of the state says."""

import functools

import pytest

from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.simulate import gpu_compiler
from scape_gasloc.simulate.compiled_memory import compiled_memory
from tests.gpu_compile import compile_memory, compile_shared, deviceless
from tests.helpers import long

pytestmark = long
W = compile_memory.DEVICES
# Bytes a parameter on the device: copy or parameters, residual and moment, the last mask and the part of the next one.
MASKS = 1 / 8 + 1 / (8 * W)
KEPT = {
    "adamw": 12.0,
    "adams": 8.0,
    "scape": 8 + MASKS,
    "scape sharded": 2 + 4 + 8 / W + MASKS,
    "scape offloaded": 4 + MASKS,
    "sharded, offloaded": 2 + MASKS,
    "scape, fsdp 4": (8 + 1 / 8 + 1 / 16) / 4,
}
# Rows of the benchmark's table whose settings all occur in other rows, or that add only a baseline's state.
REPEATS = "gasloc", "gasloc, remat", "diloco", "noloco", "scape", "sparseloco", "topk"


@pytest.fixture(autouse=True)
def cached_compiler(monkeypatch):
    monkeypatch.setattr(gpu_compiler, "run", functools.partial(deviceless.run, with_code=False))


def test_all_ways_are_tested():
    assert list(KEPT) == list(compile_memory.WAYS)


@pytest.mark.parametrize("way", KEPT)
def test_persistent_memory_matches_the_closed_form(compiler, way):
    report = compile_memory.report(way, "llama134m")
    assert report["kept_bytes"] / report["parameters"] == pytest.approx(KEPT[way], rel=5e-3)


@pytest.mark.parametrize(
    "mesh", [{"mesh.data": 2}, {"outer.name": "gasloc", "mesh.data": 1, "mesh.worker": 2}], ids=str
)
def test_sharded_workers_compile_with_flash_attention(compiler, mesh):
    """XLA cannot divide cuDNN's attention over a worker's devices by itself, and such a run never began."""
    small = {"model.dtype": "bfloat16", "model.n_layers": 2, "data.global_batch": 8, "mesh.platform": "auto"}
    divided = {"mesh.fsdp": 2, "mesh.tensor": 2}
    found = compiled_memory(settings.update(settings.preset("demo"), small | divided | mesh))
    assert 0 < found.kept_bytes < found.total_bytes


@pytest.mark.parametrize(
    "way", [pytest.param(x, marks=[pytest.mark.weekly] * (x in REPEATS)) for x in compile_shared.WAYS]
)
def test_eight_workers_fit_on_one_card_as_estimated(compiler, way):
    """Into three quarters of 80 GB."""
    report = compile_shared.report(way)
    planned = report["kept_bytes"] + report["temporary_bytes"]
    assert planned < 60e9 and planned <= report["estimated_bytes"] < 1.5 * planned


@pytest.mark.parametrize(
    "run",
    [
        ("gasloc134m", ""),
        ("SmolLM2-135M", "8 GB"),
        ("Qwen2.5-0.5B", "float32, 24 GB"),
        ("Qwen2.5-1.5B", "SCAPE, 80 GB"),
    ],
    ids=compile_memory.name_of,
)
def test_the_estimate_is_just_above_what_xla_plans_now(compiler, run):
    """The stored plans would not show that the step has changed. On JAX 0.12.1 cuDNN's attention did not compile."""
    config = compile_memory.config_of(run[0], compile_memory.RUNS[run])
    assert (
        0 <= compile_memory.excess(config, vars(compiled_memory(config))) <= compile_memory.most_excess(run)
    )


def test_spice_compiles_with_a_gpu_for_each_worker(compiler):
    """There it selects by the kernels. A worker keeps parameters, two moments, the outer momentum and the residual."""
    spice = {"outer.topology": "random_ring", "outer.peers": 4, "outer.payload_density": 0.05}
    small = {"mesh.worker": 4, "mesh.platform": "auto", "model.n_layers": 1}
    config = settings.update(settings.preset("gasloc-demo"), spice | small)
    size = models.num_params(config.model.build())
    assert compiled_memory(config).kept_bytes == pytest.approx(20 * size, rel=0.02)
