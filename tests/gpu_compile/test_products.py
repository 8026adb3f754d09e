"""A step as compiled for an H100 multiplies what its model needs, once."""

import pytest

from tests.gpu_compile import compile_products, deviceless
from tests.helpers import long


@long
@pytest.mark.parametrize("name", compile_products.NAMES)
def test_nothing_is_recomputed_and_a_layer_has_four_products_in_each_pass(compiler, name):
    (report,) = deviceless.run("tests.gpu_compile.compile_products", name, with_code=False)
    assert 1 <= report["executed over needed"] <= 1.01
    assert report["attentions"] == 2 * report["layers"]
    assert report["products"] <= 3 * (4 * report["layers"] + 8)  # with up to eight chunks of the head
