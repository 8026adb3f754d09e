"""Caches what the tests read of a compiled GPU program, since JAX's own cache cannot load one without a device."""

import importlib
import os
import re
from pathlib import Path
from types import SimpleNamespace

import jax
from jax._src.lib import xla_client

from tests import compile_cache
from tests.gpu_compile import deviceless

_compile = jax.stages.Lowered.compile


def key_of(lowered, options):
    # The text must have the operations' names, but not the address of the rule that partitions cuDNN's attention.
    text = re.sub(
        r'(@CustomSPMDPartitioning.*backend_config = )"\d+"', r"\1", lowered.as_text(debug_info=True)
    )
    devices = list(lowered._lowering._device_list)
    target = xla_client.get_topology_for_devices(devices).fingerprint(), [device.id for device in devices]
    flags = re.sub(r"--xla_dump_to=\S+", "", os.environ["XLA_FLAGS"]), lowered._lowering._compiler_options_kvs
    settings = {name: value for name, value in jax.config.values.items() if "cache" not in name}
    tools = compile_cache.versions(deviceless.folder()), jax.lib.__version__, Path(__file__).read_text()
    return text, options, target, flags, settings, tools


def compile_or_load(lowered, compiler_options=None):
    """Stands in for `Lowered.compile`, and leaves the program's PTX where XLA would dump it."""
    dump = Path(os.environ["GPU_COMPILE_PTX"])
    before = set(dump.glob("*.ptx"))

    def compile_():
        program, kernels = _compile(lowered, compiler_options), []
        for file in sorted(set(dump.glob("*.ptx")) - before):
            kernels.append(file.read_text())
            file.unlink()
        stats = program.memory_analysis()
        return program.as_text(), {x: getattr(stats, x) for x in dir(stats) if x.endswith("_bytes")}, kernels

    text, memory, kernels = compile_cache.cached(compile_, *key_of(lowered, compiler_options))
    for i, ptx in enumerate(kernels, len(before)):
        (dump / f"{i:05}.ptx").write_text(ptx)
    return SimpleNamespace(as_text=lambda: text, memory_analysis=lambda: SimpleNamespace(**memory))


def main(module, *arguments):
    jax.config.update("jax_enable_compilation_cache", False)
    jax.config.update("jax_traceback_in_locations_limit", 0)  # or a moved line would change the key
    jax.stages.Lowered.compile = compile_or_load
    if deviceless.has_own_plugin():
        compile_cache.cache_triton(importlib.import_module("jax_triton.triton_lib"))
    importlib.import_module(module).main(*arguments)
