"""Compiles what a GPU gets that is too old for the kernels. Prints its operations as a line of JSON."""

import functools
import json
from unittest import mock

import jax
import numpy as np
from jax.sharding import Mesh

from pallas_kernels import _dispatch
from pallas_kernels.select import arg_specs, select_rows
from scape_gasloc.simulate.gpu_compiler import H100
from tests.gpu_compile import deviceless
from tests.gpu_compile.hlo import entry_operations

# An H100 with the compute capability of a T4, which alone decides what can be compiled.
T4 = H100.replace("capability { major: 9 }", "capability { major: 7 minor: 5 }").replace(
    "NVIDIA H100 80GB HBM3", "Tesla T4"
)


def main() -> None:
    call = arg_specs.SELECT_ROWS["odd_tail"]
    mesh = Mesh(np.array(deviceless.devices(1, T4)), ("one",))
    jitted = jax.jit(functools.partial(select_rows, **call.static))
    with mock.patch.object(_dispatch, "capability", return_value=7.5):
        program = deviceless.compile_on(mesh, jitted, *deviceless.replicated(mesh, call.arrays)).as_text()
    print(json.dumps({"operations": [operation.name for operation in entry_operations(program)]}))
