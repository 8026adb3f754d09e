"""Tells which kind of device a program is being traced for."""

import jax


def on_gpu() -> bool:
    """Returns whether the current trace is for GPUs, judging by the mesh or else by JAX's default backend."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    return (jax.default_backend() if device is None else device.platform) in ("gpu", "cuda")
