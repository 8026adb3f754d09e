"""scape_gasloc/simulate/gpu_compiler.py with what tests of kernels need more: Triton, and what ptxas says of each kernel.

    make gpu-compile
    python -m tests.gpu_compile.compile_kernels

`run` starts the process that has all of it on its path.
"""

import importlib.util
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax

from tests.gpu_compile.races import races

# By its path, since its package imports Flax, which the newest JAX may not have.
ROOT = Path(__file__).resolve().parents[2]
_spec = importlib.util.spec_from_file_location("gpu_compiler", ROOT / "scape_gasloc/simulate/gpu_compiler.py")
gpu_compiler = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(gpu_compiler)
compiled, devices = gpu_compiler.compiled, gpu_compiler.devices
folder, triton_folder = gpu_compiler.folder, gpu_compiler.triton_folder

__all__ = [
    "ROOT",
    "compile_on",
    "compiled",
    "devices",
    "missing",
    "ptxas_reports",
    "record_jax_triton",
    "run",
    "triton_folder",
]

# Fails the compilation of a kernel that does not fit into its registers.
NO_SPILLS = {"xla_gpu_fail_ptx_compilation_on_register_spilling": True}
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


def run(module: str, *arguments: str) -> list[dict[str, Any]]:
    """`gpu_compiler.run` in a process whose kernels `ptxas_reports` can tell of."""
    with tempfile.TemporaryDirectory() as dump:
        flags = (f"--xla_dump_to={dump}", "--xla_dump_emitter_re=ptx")
        return gpu_compiler.run(
            module,
            *arguments,
            flags=flags,
            environment=dict.fromkeys(("GPU_COMPILE_PTX", "MOSAIC_GPU_DUMP_TO"), dump),
            timeout_secs=1500,  # only against a hang: on busy cores, the largest updates exceed the default
        )


# Inside that process ---------------------------------------------------------------------------------------------


def compile_on(mesh: Any, jitted: Callable[..., Any], *arrays: Any, spills: bool = False) -> Any:
    """The compiled program of a jitted function on a mesh of `devices`; raises where a kernel spills, unless it may."""
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        return jitted.lower(*arrays).compile(compiler_options={} if spills else NO_SPILLS)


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

    Of the project's kernels also the bytes that warps race for.
    """
    reports = {}
    for file in sorted(Path(os.environ["GPU_COMPILE_PTX"]).glob("*.ptx")):
        target = re.search(r"^\.target (\w+)", file.read_text(), re.MULTILINE)
        if target:
            reports |= _ptxas_report(file, target[1])
        file.unlink()
    return reports


def _ptxas_report(file: Path, target: str) -> dict[str, dict[str, int]]:
    ptxas = folder() / "nvidia" / "cu13" / "bin" / "ptxas"
    command: Sequence[str | Path] = [ptxas, "-v", f"--gpu-name={target}", file, "-o", os.devnull]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    kernels = re.findall(
        r"Compiling entry function '(\S+)'(.*?)(?=Compiling entry|\Z)", done.stderr, re.DOTALL
    )
    kernels = [(name.removesuffix("_mosaic_gpu_kernel"), text) for name, text in kernels]
    return {
        name: {key: int(re.search(line, text)[1]) for key, line in _PTXAS_LINES.items()}
        | ({"races": races(file.read_text())} if _IN_PLACE.fullmatch(name) else {})
        for name, text in kernels
    }
