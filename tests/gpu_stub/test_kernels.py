"""Every compiled kernel gets the buffers of its signature, stays inside them, and computes what plain JAX does."""

import re

import pytest

from scripts.gpu._calls import OPS
from tests.gpu_compile import deviceless
from tests.gpu_compile.test_cards import IN_MOSAIC, WITHOUT_TRITON
from tests.gpu_stub.log import pointer_fault
from tests.gpu_stub.stub import SCAPE
from tests.helpers import long

IN_TRITON = [name for name in OPS if name not in WITHOUT_TRITON]
WITH_PRODUCTS = [name for name in OPS if name.endswith(("_strips", "_bits"))]


@long
@pytest.mark.parametrize(("capability", "names"), [(90, IN_TRITON), (89, WITH_PRODUCTS)], ids=["90", "89"])
def test_every_triton_kernel_equals_its_reference(machine, capability, names):
    """The two cards have different instructions for their tensor cores."""
    if not deviceless.has_own_plugin():
        pytest.skip("the kernels in Triton need the GPU compiler of this very JAX")
    machine.capability = capability
    output = machine.run("-m", "tests.gpu_stub.kernels_process", "triton", *names)
    assert {line.split()[0] for line in output.splitlines() if line.endswith(" equal")} == set(names)
    assert machine.log().kernels_in_training() == {x["kernel"] for x in machine.log().of("signature")}


@long
def test_every_mosaic_kernel_equals_its_reference(machine):
    machine.run("-m", "tests.gpu_stub.kernels_process", "pallas", *IN_MOSAIC)
    assert machine.log().kernels_in_training() == set(IN_MOSAIC.values())


@long
def test_scape_trains_with_mosaic_kernels_as_with_plain_jax(machine):
    machine.devices = 2
    outputs = [machine.run("-m", "tests.gpu_stub.chain_process", name) for name in ("xla", "pallas")]
    plain, mosaic = ([float(x) for x in re.findall(r"^loss (\S+)", text, re.MULTILINE)] for text in outputs)
    assert len(plain) == 6 and mosaic == pytest.approx(plain, abs=2e-5)
    assert machine.log().kernels_in_training() == {"pack_rows", "index_rows", "word_starts"}


@long
def test_triton_writes_its_state_in_place_beside_a_new_update(machine):
    if not deviceless.has_own_plugin():
        pytest.skip("the kernels in Triton need the GPU compiler of this very JAX")
    machine.devices = 2
    machine.run("-m", "tests.gpu_stub.chain_process", "triton")
    assert "apply_pass" in machine.log().kernels_in_training()


@long
def test_scape_keeps_its_kernels_with_x64(machine):
    if not deviceless.has_own_plugin():
        pytest.skip("the kernels in Triton need the GPU compiler of this very JAX")
    machine.devices = 2
    output = machine.run("-m", "tests.gpu_stub.chain_process", JAX_ENABLE_X64="1")
    assert machine.log().kernels_in_training() == SCAPE, output


@pytest.mark.parametrize(
    ("arguments", "fault"),
    [
        ([(100, 8, 0), (200, 16, 16), (300, 0, 4), (0, 0, 0)], None),
        ([(100, 8, 0), (200, 0, 0), (200, 16, 16), (300, 0, 4)], None),
        ([(100, 8, 0), (400, 0, 0), (200, 16, 16), (300, 0, 4)], "not in the place"),
        ([(100, 8, 0), (200, 16, 16), (200, 0, 4)], "output 0 overlaps output 1"),
        ([(100, 8, 0), (200, 16, 16), (300, 0, 8)], "output 1 has 4 bytes"),
        ([(100, 8, 4), (200, 16, 16), (300, 0, 4)], "operand 0 is written"),
        ([(100, 8, 0), (200, 16, 16)], "2 pointers"),
    ],
)
def test_the_check_of_pointers_sees_each_fault(arguments, fault):
    signature = {"language": "triton", "programs": 3, "operands": [8], "outputs": [16, 4], "in_place": [0]}
    found = pointer_fault(signature, {"blocks": 3, "arguments": arguments})
    assert fault in found if fault else found is None
