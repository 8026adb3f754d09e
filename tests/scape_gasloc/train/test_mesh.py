"""Devices: virtual ones are made while that is possible, and a clear error comes where it is not."""

import jax
import pytest
from jax.sharding import AxisType

from scape_gasloc.config import AXIS_NAME
from scape_gasloc.train import mesh
from scape_gasloc.train.mesh import make_mesh, prepare_devices
from tests.scape_gasloc.runs_for_tests import python

IN_A_FRESH_PROCESS = """
import jax
from scape_gasloc.train.mesh import make_mesh, prepare_devices
prepare_devices(3, "cpu")
assert len(jax.devices()) == 3, jax.devices()
assert make_mesh(2).devices.tolist() == jax.devices()[:2]
prepare_devices(2)
try:
    prepare_devices(5)
except ValueError as error:
    print(error)
import os
print([flag for flag in os.environ["XLA_FLAGS"].split() if "collective" in flag])
"""


@pytest.mark.long
def test_fresh_process_gets_virtual_devices():
    ended = python("-c", IN_A_FRESH_PROCESS, timeout=200)
    assert ended.returncode == 0, ended.stderr
    assert "mesh.data = 5 needs 5 devices, this process has 3 (cpu). JAX had already started" in ended.stdout
    # A virtual worker that is a minute late must not end the process.
    assert "--xla_cpu_collective_call_terminate_timeout_seconds=7200" in ended.stdout


def test_missing_platform_is_named():
    with pytest.raises(ValueError, match=r"mesh.platform = gpu, but JAX runs on cpu. Install jax\[cuda\]"):
        prepare_devices(1, "gpu")
    with pytest.raises(ValueError, match=r"mesh.platform = tpu, but JAX runs on cpu. Install jax\[tpu\]"):
        prepare_devices(1, "tpu")


def test_gpus_that_do_not_work_are_an_error(monkeypatch):
    """JAX says so in a line of its log, and goes on with the CPU."""
    monkeypatch.setattr(mesh, "gpu_models", lambda: {"NVIDIA GH200"})
    prepare_devices(1)  # a GPU, and a JAX without what it needs for one
    monkeypatch.setattr(mesh, "has_cuda_plugin", lambda: True)
    prepare_devices(1)  # these tests name the CPU to JAX
    monkeypatch.setattr(mesh, "are_gpus_hidden", lambda: False)
    with pytest.raises(
        ValueError, match=r"has GPUs \(NVIDIA GH200\), but .* driver of version 580 .* --mesh.platform cpu"
    ):
        prepare_devices(1)
    with pytest.raises(ValueError, match=r"mesh.platform = gpu, but JAX runs on cpu. This machine has GPUs"):
        prepare_devices(1, "gpu")


def test_mesh_has_auto_axes():
    mesh = make_mesh(4)
    assert mesh.axis_names == (AXIS_NAME,) and mesh.devices.tolist() == jax.devices()[:4]
    assert mesh.axis_types == (AxisType.Auto,)
    prepare_devices(8, "cpu")  # already there: nothing to do
    with pytest.raises(ValueError, match=r"mesh.data = 9 needs 9 devices, this process has 8"):
        make_mesh(9)
