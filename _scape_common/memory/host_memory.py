"""Decides whether optimizer state can be offloaded to pinned host memory between steps."""

import logging
from typing import Literal

from _scape_common.mesh.shared_mesh import SharedMesh, Workers, check_unshared

HOST = "pinned_host"

_logger = logging.getLogger("scape_jax")


def has_host_memory(mesh: Workers, wanted: bool | Literal["auto"]) -> bool:
    """Resolves the `offload` argument to a bool, depending on whether the mesh's devices have pinned host memory.

    Raises:
      ValueError: `wanted` is True, and the devices have no such memory or are shared by workers.
    """
    if wanted not in (True, False, "auto"):
        raise ValueError(f"offload must be True, False or 'auto', got {wanted!r}.")
    if not wanted:
        return False
    if isinstance(mesh, SharedMesh):  # the exchange needs the buffers of all workers on the device at once
        check_unshared(mesh, "offload", wanted is True)
        _logger.warning("offload saves nothing where workers share devices: the buffers stay on the devices.")
        return False
    device = mesh.local_mesh.devices.flat[0]
    kinds = [memory.kind for memory in device.addressable_memories()]
    if HOST in kinds:
        return True
    text = f"offload needs devices with {HOST} memory, {device} has {', '.join(kinds) or 'none'}"
    if wanted is True:
        raise ValueError(f"{text}. Leave offload out, or use offload='auto'.")
    _logger.warning("%s: the buffers stay on the devices.", text)
    return False
