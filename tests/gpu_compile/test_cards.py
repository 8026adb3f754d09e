"""Every kernel compiles for each generation of cards since Ampere, or gives way to plain JAX there."""

import pytest

from scripts.gpu._calls import OPS
from tests.gpu_compile import compile_cards, deviceless
from tests.helpers import long

pytestmark = long
# Operation -> the Mosaic kernel that it launches.
IN_MOSAIC = {
    "select_rows": "pack_rows",
    "index_rows": "index_rows",
    "mask_rows": "mask_rows",
    "moment_pass": "index_rows",
    "select_moment": "pack_rows",
    "apply_pass": "word_starts",
}
WITHOUT_TRITON = ("index_rows", "mask_rows")
# These cards have the instructions of 8.6, and at least its shared memory. So a kernel of each language is enough.
SAMPLES = dict.fromkeys(("8.0", "8.9"), ("index_rows", "decode_strips"))


@pytest.mark.parametrize("capability", compile_cards.CARDS)
def test_every_kernel_compiles_or_falls_back(compiler, capability):
    names = list(SAMPLES.get(capability, OPS) if deviceless.has_own_plugin() else WITHOUT_TRITON)
    lines = deviceless.run("tests.gpu_compile.compile_cards", capability, *names)
    assert [line["op"] for line in lines] == names
    for line in lines:
        assert "error" not in line
        gives_way = line["op"] in WITHOUT_TRITON and capability != "9.0"
        assert (line["op"] in line["operations"]) != gives_way, line
        assert line["shared_bytes"] <= compile_cards.CARDS[capability][1], line
    if not deviceless.has_own_plugin():
        pytest.skip("Mosaic GPU passed; the kernels in Triton need the GPU compiler of this very JAX")
