"""Decides how much of a GPU's memory a run has, by one rule for `train` and `plan`.

By default JAX reserves 75 % of a card and lets that pool grow. It then reports the whole card as its limit, although a step
cannot use the growth: its temporaries are one buffer, and the state lies between the two free parts. A fixed share has no
such gap.
"""

import contextlib
import ctypes
import math
import os
from collections.abc import Iterator

import jax

from scape_gasloc.launch._gpus import start_driver

_VARIABLE, _DEPRECATED = "XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"
_JAX_SHARE, _LARGEST_SHARE = 0.75, 0.9
_OUTSIDE_BYTES = 2e9  # for the CUDA context, cuDNN, NCCL and a desktop, which allocate outside JAX's pool


def share_variable() -> str:
    """Returns the variable that sets JAX's share here. JAX honors both names, and raises if both are set."""
    return _DEPRECATED if os.environ.get(_DEPRECATED) else _VARIABLE


def usable_share(card_bytes: float) -> float:
    """Returns the fraction of a card that the trainer gives to JAX, which is the user's if they have set one."""
    given = os.environ.get(share_variable())
    if not given:
        return min(max(1 - _OUTSIDE_BYTES / card_bytes, _JAX_SHARE), _LARGEST_SHARE)
    with contextlib.suppress(ValueError):
        if float(given) > 0:
            return float(given)
    raise ValueError(f"{share_variable()} must be a positive fraction, got {given!r}. Use 0.9, or unset it.")


def usable_bytes(card_bytes: float) -> int:
    """Returns the memory that a run has on a card of this size."""
    return int(usable_share(card_bytes) * card_bytes)


@contextlib.contextmanager
def fixed_share() -> Iterator[None]:
    """Gives GPUs that start in this block their `usable_share`, which JAX takes only from the environment."""
    with contextlib.ExitStack() as stack:
        if sizes := _card_sizes():
            share = usable_share(min(sizes))  # which also checks a share that the user has set
            if not os.environ.get(share_variable()):
                os.environ[_VARIABLE] = str(share)
                stack.callback(os.environ.pop, _VARIABLE)  # A child process may set the other name.
        yield


def device_bytes() -> int | None:
    """Returns the memory that a step has on one device, or None if the device does not report it."""
    limit = (jax.local_devices()[0].memory_stats() or {}).get("bytes_limit")
    # A limit of the whole card is that of the growing pool: JAX had started before the trainer, as in a notebook.
    if limit and any(math.isclose(limit, size, rel_tol=0.005) for size in _card_sizes()):
        return int(_JAX_SHARE * limit)
    return limit


def _card_sizes() -> list[int]:
    """Asks NVIDIA's driver for the bytes of each visible GPU, which takes none of their memory."""
    if jax.config.jax_platforms == "cpu":
        return []
    driver, count, _ = start_driver()  # JAX reports an error itself.
    size, sizes = ctypes.c_size_t(), []
    for device in range(count):
        status = driver.cuDeviceTotalMem_v2(ctypes.byref(size), device)
        if status == 0:
            sizes.append(size.value)
    return sizes
