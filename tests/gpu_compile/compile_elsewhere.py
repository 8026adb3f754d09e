"""Compiles what a GPU gets for which Pallas' kernels are not there: an older one, and any with a later JAX.

Prints a line of JSON for each case: the operations of the program, or the error.
"""

import functools
import json
from unittest import mock

import jax
import numpy as np
from jax.sharding import Mesh

from pallas_kernels import _dispatch, _pallas
from pallas_kernels.select import arg_specs, select_rows
from scape_gasloc.simulate.gpu_compiler import H100
from tests.gpu_compile import deviceless
from tests.gpu_compile.hlo import entry_operations

# An H100 with the compute capability of a T4, which alone decides what can be compiled.
T4 = H100.replace("capability { major: 9 }", "capability { major: 7 minor: 5 }").replace(
    "NVIDIA H100 80GB HBM3", "Tesla T4"
)

# Case -> the GPU, the compute capability that this process is told, and whether JAX lowers Pallas to Triton.
CASES = {
    "T4, kernel": (T4, None, True),
    "T4": (T4, 7.5, True),
    "H100, later JAX": (H100, 9.0, False),
}


def main() -> None:
    call = arg_specs.SELECT_ROWS["odd_tail"]
    for name, (target, capability, has_pallas) in CASES.items():
        mesh = Mesh(np.array(deviceless.devices(1, target)), ("one",))
        arrays = deviceless.replicated(mesh, call.arrays)
        with (
            mock.patch.object(_dispatch, "capability", lambda found=capability: found),
            mock.patch.object(_pallas, "has_backend", return_value=has_pallas),
        ):
            jax.clear_caches()
            jitted = jax.jit(functools.partial(select_rows, **call.static))
            try:
                program = deviceless.compile_on(mesh, jitted, *arrays).as_text()
                found = {"operations": [operation.name for operation in entry_operations(program)]}
            except Exception as error:
                found = {"error": str(error)[:500]}
        print(json.dumps({"case": name, **found}), flush=True)
