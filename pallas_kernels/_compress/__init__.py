"""Dispatches the passes of `compress` over full matrices to plain JAX or to Triton kernels.

reference.py describes the arguments. `implementation` and `interpret` are as in `pallas_kernels`.
"""

import functools
from typing import Any

import jax

from pallas_kernels import _dispatch, _samples, _triton
from pallas_kernels._compress import reference


def _dispatch_pass(
    name: str, *arrays: jax.Array, implementation: str | None, interpret: bool = False, **static: Any
) -> Any:
    def kernel(*arrays: jax.Array, **options: Any) -> Any:
        launch = functools.partial(_triton.lazy_kernel("_compress", name), **static | options)
        # jax-triton has no rule for vmap.
        return jax.custom_batching.sequential_vmap(lambda *x: launch(*x))(*arrays)

    plain = functools.partial(getattr(reference, name), **static)
    return _dispatch.run(
        f"compress ({name})",
        *arrays,
        reference=plain,
        kernels={"triton": kernel},
        sample=functools.partial(_samples.compress, name, **static),
        implementation=implementation,
        interpret=interpret,
    )


inverse_cholesky = functools.partial(_dispatch_pass, "inverse_cholesky")
project = functools.partial(_dispatch_pass, "project")
encode = functools.partial(_dispatch_pass, "encode")
decode = functools.partial(_dispatch_pass, "decode")
subtract_sent = functools.partial(_dispatch_pass, "subtract_sent")
