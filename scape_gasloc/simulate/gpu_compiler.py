"""Compiles programs for GPUs without a GPU: by the compiler of JAX's plugin, with a description of an H100.

The compiler is installed by `pip install "scape-gasloc[cuda]"`, or into a separate folder by `make gpu-compile`. It runs in
a process of its own, which has that folder on its path (`run`), because a process that sees the plugin has a GPU platform.
"""

import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from scape_gasloc import _compat

ROOT = Path(__file__).resolve().parents[2]

H100 = """
gpu_device_info {
  threads_per_block_limit: 1024 threads_per_warp: 32 threads_per_core_limit: 2048
  shared_memory_per_block: 49152 shared_memory_per_core: 233472 shared_memory_per_block_optin: 232448
  core_count: 132 fpus_per_core: 128 clock_rate_ghz: 1.98
  block_dim_limit_x: 2147483647 block_dim_limit_y: 65535 block_dim_limit_z: 65535
  memory_bandwidth: 3352320000000 l2_cache_size: 52428800 device_memory_size: 84929347584
  registers_per_core_limit: 65536 registers_per_block_limit: 65536
  cuda_compute_capability { major: 9 }
}
platform_name: "CUDA"
dnn_version_info { major: 9 minor: 7 }
runtime_version { major: 13 minor: 0 patch: 0 }
device_description_str: "NVIDIA H100 80GB HBM3"
"""

_CUDNN = 90700  # version 9.7 as in H100, in cuDNN's own notation
_WITHOUT_DEVICE = (
    "--xla_gpu_autotune_level=0",  # nothing can be timed
    "--xla_gpu_enable_triton_gemm=false",  # so cuBLAS has to do the matrix products
    "--xla_gpu_experimental_disable_binary_libraries=true",  # or XLA would ask cuDNN for its plans
)


def folder() -> Path:
    """Returns the folder into which `make gpu-compile` installs the compiler for this JAX version."""
    return Path(os.environ.get("GPU_COMPILE_DIR") or ROOT / ".gpu-compile").absolute() / jax.__version__


def triton_folder() -> Path:
    """Returns the folder of Triton and jax-triton. It is separate, since the compiler's folder brings a GPU plugin."""
    return folder().with_name(f"{jax.__version__}-triton")


def missing() -> list[str]:
    """Lists the compiler's components that are missing from `folder`."""
    parts = ("jax_plugins/xla_cuda13", "nvidia/cu13/bin/ptxas", "nvidia/cu13/nvvm/libdevice")
    return [str(folder() / part) for part in parts if not (folder() / part).exists()]


def is_installed() -> bool:
    """Returns whether this environment includes the compiler, through the `cuda` extra."""
    try:
        return importlib.util.find_spec("jax_plugins.xla_cuda13") is not None
    except ModuleNotFoundError:  # jax_plugins itself is missing
        return False


def run(
    module: str,
    *arguments: str,
    flags: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
    timeout_secs: float = 540,
) -> list[dict[str, Any]]:
    """Runs `module`.main(*arguments) in a process that has the compiler, and returns the lines of JSON that it prints.

    Args:
      module, arguments: a module's name, and strings for its `main`.
      flags: further flags for XLA.
      environment: further variables.
      timeout_secs: after which the process is ended.

    Raises:
      ModuleNotFoundError: the compiler is neither in its folder nor installed.
      RuntimeError: the process failed; the message has the end of its error output.
    """
    paths = {}
    if not missing():
        paths = {"PYTHONPATH": f"{folder()}{os.pathsep}{triton_folder()}"}
        flags = (f"--xla_gpu_cuda_data_dir={folder() / 'nvidia' / 'cu13'}", *flags)
    elif not is_installed():
        raise ModuleNotFoundError(
            "the GPU compiler is not here: make gpu-compile fetches it (1 GB, no GPU needed)."
        )
    environment = os.environ | paths | {
        "JAX_PLATFORMS": "cpu",
        "CUDA_VISIBLE_DEVICES": "-1",
        "TF_CPP_MIN_LOG_LEVEL": "2",
        "XLA_FLAGS": " ".join((*_WITHOUT_DEVICE, *flags)),
    } | dict(environment or {})  # fmt: skip
    environment.pop("TRITON_INTERPRET", None)
    code = f"import {module}; {module}.main(*{arguments!r})"
    command = [sys.executable, "-c", code]
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=timeout_secs
    )
    if done.returncode:
        raise RuntimeError(f"{module} failed:\n{done.stderr[-4000:]}")
    return [json.loads(line) for line in done.stdout.splitlines()]


def devices(count: int, target: str = H100) -> list[Any]:
    """Returns compile-only GPU devices. Call it in the subprocess that `run` starts."""
    from jax.experimental import topologies

    topology = topologies.get_topology_desc(platform="cuda", target_config=target, topology=f"1x1x{count}")
    return topology.devices


def allow_cudnn() -> None:
    """Lets JAX lower cuDNN's attention as for an H100, although there is no GPU. The program can be inspected, not run."""
    _compat.mock_cudnn_checks(_CUDNN, 9.0)


def compile_lowered(lowered: jax.stages.Lowered, count: int = 1) -> Any:
    """Compiles a program that was lowered for CPU devices and the platform cuda, for `count` H100s.

    Devices that exist only for the compiler have no host memory, so programs that use it have to be compiled like this.
    """
    from jax.extend.backend import get_compile_options

    gpus, assignment = devices(count), np.arange(count)[None]
    options = get_compile_options(num_replicas=1, num_partitions=count, device_assignment=assignment)
    options.executable_build_options.use_shardy_partitioner = True
    module = lowered.compiler_ir("stablehlo")
    return gpus[0].client.compile(module, _compat.device_list(gpus), options)
