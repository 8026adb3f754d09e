"""scape_gasloc/simulate/gpu_compiler.py with what tests of kernels need more: Triton, and what ptxas says of each kernel.

    make gpu-compile
    python -m tests.gpu_compile.compile_kernels

`run` starts the process that has all of it on its path.
"""

import functools
import importlib.util
import os
import re
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from tests import compile_cache
from tests.gpu_compile import races

# By its path, since its package imports Flax, which the newest JAX may not have.
ROOT = Path(__file__).resolve().parents[2]
_spec = importlib.util.spec_from_file_location("gpu_compiler", ROOT / "scape_gasloc/simulate/gpu_compiler.py")
gpu_compiler = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(gpu_compiler)
compiled, devices = gpu_compiler.compile_lowered, gpu_compiler.devices
folder, triton_folder = gpu_compiler.folder, gpu_compiler.triton_folder

# Fails the compilation of a kernel that does not fit into its registers.
NO_SPILLS = {"xla_gpu_fail_ptx_compilation_on_register_spilling": True}
_QUICK_PTXAS = {"xla_gpu_disable_gpuasm_optimizations": True}
_UNOPTIMIZED = "--xla_gpu_disable_gpuasm_optimizations", "--xla_backend_optimization_level=0"
# The project's kernels that get a buffer to write into. XLA's own fusions are not looked at for races.
_IN_PLACE = re.compile(
    r"apply_pass|moment_pass|select_moment|\w+_rows|encode_bits|combine_bits|project_strips|decode_strips"
)
_PTXAS_LINES = {
    "registers": r"Used (\d+) registers",
    "spill_stores": r"(\d+) bytes spill stores",
    "spill_loads": r"(\d+) bytes spill loads",
    "stack": r"(\d+) bytes stack frame",
}


def missing() -> list[str]:
    """What is not there of the compiler and of Triton."""
    parts = [triton_folder() / part for part in ("triton", "jax_triton")]
    return gpu_compiler.missing() + [str(part) for part in parts if not part.exists()]


def has_own_plugin() -> bool:
    """Whether the compiler is that of this JAX. With an earlier one XLA and Mosaic GPU work, but not jax-triton."""
    return any(folder().glob(f"jax_cuda13_plugin-{jax.__version__}.dist-info"))


def run(module: str, *arguments: str, with_code: bool = True) -> list[dict[str, Any]]:
    """`gpu_compiler.run` with a cache, in a process whose kernels `ptxas_reports` can tell of.

    Without `with_code` it has no kernels to tell of, and does not optimize them. Schedule and memory stay the same.
    """
    with tempfile.TemporaryDirectory() as dump:
        return gpu_compiler.run(
            "tests.gpu_compile.cache",
            module,
            *arguments,
            flags=(f"--xla_dump_to={dump}", "--xla_dump_emitter_re=ptx") if with_code else _UNOPTIMIZED,
            environment=dict.fromkeys(("GPU_COMPILE_PTX", "MOSAIC_GPU_DUMP_TO"), dump),
            timeout_secs=1500,  # only against a hang: on busy cores, the largest updates exceed the default
        )


def compile_on(mesh: Any, jitted: Callable[..., Any], *arrays: Any, spills: bool = False) -> Any:
    """The compiled program of a jitted function on a mesh of `devices`; raises where a kernel spills, unless it may."""
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        return jitted.lower(*arrays).compile(compiler_options=_QUICK_PTXAS if spills else NO_SPILLS)


def replicated(mesh: Any, arrays: Any) -> list[jax.ShapeDtypeStruct]:
    return [jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=jax.NamedSharding(mesh, jax.P())) for x in arrays]


def record_jax_triton() -> dict[str, int]:
    """From now on the PTX of what jax-triton calls is put where XLA dumps its own, for `ptxas_reports`.

    Returns a dict that gets the bytes of shared memory of each, which only a card would check.
    """
    from jax._src.lib import gpu_triton

    make_kernel, make_call = gpu_triton.TritonKernel, gpu_triton.TritonKernelCall
    shared = {}
    made = []  # jax-triton keeps them too, and calls one more than once

    def kernel(name: str, num_warps: int, num_ctas: int, shared_bytes: int, ptx: str, *rest: Any) -> Any:
        shared[name] = shared_bytes
        made.append((make_kernel(name, num_warps, num_ctas, shared_bytes, ptx, *rest), name, ptx))
        return made[-1][0]

    def call(called: Any, *rest: Any) -> Any:
        for one, name, ptx in made:
            if one is called:
                (Path(os.environ["GPU_COMPILE_PTX"]) / f"jax_triton_{name}.ptx").write_text(ptx)
        return make_call(called, *rest)

    gpu_triton.TritonKernel, gpu_triton.TritonKernelCall = kernel, call
    return shared


def ptxas_reports() -> dict[str, dict[str, int]]:
    """Of each kernel compiled since the last call: registers of a thread, bytes of spills and stack, by `ptxas -v`.

    Of the project's kernels also the bytes that warps race for. Files with nothing but XLA's fusions are left out.
    """
    reports = {}
    tools = compile_cache.versions(folder()), Path(__file__).read_text(), Path(races.__file__).read_text()
    for file in sorted(Path(os.environ["GPU_COMPILE_PTX"]).glob("*.ptx")):
        if re.search(r"\.entry (?!\w*fusion|wrapped_)", ptx := file.read_text()):
            reports |= compile_cache.cached(functools.partial(_ptxas_report, file, ptx), ptx, tools)
        file.unlink()
    return reports


def _ptxas_report(file: Path, ptx: str) -> dict[str, dict[str, int]]:
    target = re.search(r"^\.target (\w+)", ptx, re.MULTILINE)[1]
    command = [folder() / "nvidia/cu13/bin/ptxas", "-v", f"--gpu-name={target}", file, "-o", os.devnull]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    kernels = re.findall(
        r"Compiling entry function '(\S+)'(.*?)(?=Compiling entry|\Z)", done.stderr, re.DOTALL
    )
    kernels = [(name.removesuffix("_mosaic_gpu_kernel"), text) for name, text in kernels]
    return {
        name: {key: int(re.search(line, text)[1]) for key, line in _PTXAS_LINES.items()}
        | ({"races": races.races(ptx)} if _IN_PLACE.fullmatch(name) else {})
        for name, text in kernels
    }
