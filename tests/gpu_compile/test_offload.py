"""Buffers that wait in host memory, in the program of an H100: they come while the step computes, and leave so."""

import pytest

from tests.gpu_compile import compile_offload, deviceless
from tests.helpers import long

pytestmark = long
BUFFERS = compile_offload.LAYERS  # of each leaf moment and residual


@pytest.fixture(scope="module")
def report(compiler):
    (line,) = deviceless.run("tests.gpu_compile.compile_offload", with_code=False)
    return line


def test_buffers_are_copied_beside_the_computation(report):
    operations = report["operations"]
    starts, ends = (
        [i for i, op in enumerate(operations) if op == kind] for kind in ("copy-start", "copy-done")
    )
    assert report["host_parameters"] == BUFFERS
    assert len(starts) == len(ends) == 3 * BUFFERS, (
        "each comes for the look-ahead and the update, and leaves once"
    )
    work = ("fusion", "custom-call")
    on_the_way = [i for i, op in enumerate(operations) if op in work and _open(operations[:i]) > 0]
    assert len(on_the_way) > len([op for op in operations if op in work]) / 2


def test_buffers_come_again_when_the_gradients_are_there(report):
    """XLA would keep them from the look-ahead on, and have them beside the activations."""
    names = report["operations"]
    assert names.count("custom-call") >= 2 * compile_offload.LAYERS, "the matrix products"
    first = [i for i, op in enumerate(names) if op == "copy-start"][BUFFERS]
    assert names[:first].count("custom-call") >= 2 * compile_offload.LAYERS


def _open(operations):
    return operations.count("copy-start") - operations.count("copy-done")


def test_host_buffers_are_written_in_place(report):
    assert report["aliased"] >= BUFFERS + compile_offload.LAYERS
