"""Compiles the kernels that read what they overwrite, at every length of a row; one line of JSON with the races of each."""

import functools
import json
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
import numpy as np
from jax.sharding import Mesh

from pallas_kernels import _compat, _compress
from pallas_kernels._arg_specs import Call, Leaf
from pallas_kernels._compress import arg_specs as strip_specs
from pallas_kernels._rows import MAX_KERNEL_BLOCK, MIN_BLOCK
from pallas_kernels.apply_pass import arg_specs as apply_specs
from pallas_kernels.one_bit import arg_specs as bits_specs
from pallas_kernels.one_bit import gpu
from tests.gpu_compile import compile_kernels, deviceless
from tests.gpu_compile.compile_cards import h100_with

BLOCKS = [1 << n for n in range(MIN_BLOCK.bit_length() - 1, MAX_KERNEL_BLOCK.bit_length())]


def calls(block: int) -> Iterator[tuple[Any, Call, tuple[int, ...]]]:
    """Function, call, and the arguments that it replaces. Triton's layouts follow dtypes and whether a size is even."""
    even, odd = Leaf((1024, 1536), 0.1, block=block), Leaf((1001, 37), 0.1, "bfloat16", block)
    for call in map(apply_specs._make_call_spec, (even, odd)):
        yield compile_kernels.apply_with, call, compile_kernels.in_place(compile_kernels.apply_with, call)
    if gpu.no_kernel(block, even.size, block) is None:
        for leaf in (Leaf(even.shape, 1.0, block=block), Leaf(odd.shape, 32 / block, "bfloat16", block)):
            yield gpu.encode, bits_specs._encode_arg_specs(leaf), (0,)
            yield gpu.combine, bits_specs._combine_call(leaf), (0,)


def calls_of_compress() -> Iterator[tuple[Any, Call, tuple[int, ...]]]:
    for name in strip_specs.PROJECT:
        yield _compress.project, strip_specs.PROJECT[name], (1,)
        yield _compress.subtract_sent, strip_specs.SUBTRACT_SENT[name], (0,)


def main(capability: str = "") -> None:
    """With a capability, such as 89, it takes the kernels of compress, whose layouts follow the tensor cores."""
    deviceless.record_jax_triton()
    card = h100_with(str(int(capability or 90) / 10))
    mesh = Mesh(np.array(deviceless.devices(1, card)), ("one",))
    groups = {block: calls(block) for block in BLOCKS}
    if capability:
        groups = {None: calls_of_compress()}
        mock.patch.object(_compat, "assumed_capability", return_value=int(capability)).start()
    for block, group in groups.items():
        for function, call, donated in group:
            bound = functools.partial(function, **call.static, implementation="triton")
            arrays = deviceless.replicated(mesh, call.arrays)
            deviceless.compile_on(mesh, jax.jit(bound, donate_argnums=donated), *arrays, spills=True)
            for kernel, numbers in deviceless.ptxas_reports().items():
                if "races" in numbers:
                    print(
                        json.dumps({"kernel": kernel, "block": block, "races": numbers["races"]}), flush=True
                    )
