"""Runs Python on JAX's real CUDA plugin without a card, after `make gpu-compile`.

    STUB_DEVICES=4 python -m tests.gpu_stub.stub script.py

`driver/` stands in for the CUDA driver, cuBLASLt and NCCL. XLA, Triton, Mosaic GPU, ptxas and jaxlib's launcher are the real
ones. The driver interprets the PTX of each kernel on the pointers that reach it, so small programs compute their results.

It shows nothing about speed, the machine code that ptxas writes, asynchronous streams, CUDA graphs, autotuning, cuDNN, or
deadlocks of the real NCCL. The interpreter is our own reading of the PTX manual.
"""

import dataclasses
import fcntl
import functools
import inspect
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests import compile_cache
from tests.gpu_compile import deviceless
from tests.gpu_stub.log import Log

HERE, ROOT = Path(__file__).parent, deviceless.ROOT
CARDS = {
    75: "Tesla T4",
    80: "NVIDIA A100-SXM4-80GB",
    89: "NVIDIA GeForce RTX 4090",
    90: "NVIDIA H100 80GB HBM3",
}
# The kernels of each method.
COMPRESS = {"eliminate_rows", "project_strips", "measure_strips", "quantize_strips", "decode_strips"}
SCAPE = {"moment_pass", "select_moment", "apply_pass"}
ONEBIT = {"survey_bits", "encode_bits", "combine_bits", "decode_bits"}
_LIBRARIES = "cudart.so.13 cudnn.so.9 cublas.so.13 cublasLt.so.13 cusolver.so.12 nccl.so.2 nvidia-ml.so.1"
_THRESHOLD = "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"
_XLA_FLAGS = (
    "--xla_gpu_autotune_level=0",
    "--xla_gpu_enable_command_buffer=",
    "--xla_gpu_enable_triton_gemm=false",
    "--xla_gpu_enable_cublaslt=true",
    "--xla_gpu_enable_cub_radix_sort=false",
    "--xla_gpu_enable_nccl_comm_splitting=false",
    "--xla_gpu_unsupported_use_all_reduce_one_shot_kernel=false",  # or small ones would not reach NCCL
    "--xla_gpu_disable_gpuasm_optimizations",
)
# Callers pass the input, -o and the output first. The machine code is never run, so the tests do not optimize it.
_PTXAS = """#!/bin/sh
{real} "$@" ${{STUB_CACHED:+-O0}} || exit
if [ "$2" = -o ]; then {{ cat "$1"; printf '\\0'; }} >>"$3"; fi
"""


def missing():
    """Lists what the stub needs and this machine lacks."""
    return deviceless.missing() + [name for name in ("cc", "c++") if not shutil.which(name)]


def _default_functions():
    """Returns C code in which every function that the plugin names succeeds, or is "not supported" in NVML."""
    pattern, files = (
        r"(cu|cuda|cudnn|cublas|cusolver|nccl|nvml)[A-Z]\w+",
        deviceless.folder().glob("jax_*/**/*.so"),
    )
    names = subprocess.check_output(["env", "LC_ALL=C", "grep", "-ahzxE", pattern, *files], text=True)
    return "int ignore(const char *);\n" + "".join(
        f"__attribute__((weak)) int {name}(void) {{ return ignore(__func__); }}\n"
        for name in sorted(set(names.split("\0")[:-1]))
    )


@functools.cache
def build():
    """Builds the driver beside the compiler unless it is up to date, and returns its folder."""
    folder, real = deviceless.folder() / "stub", deviceless.folder() / "nvidia/cu13"
    sources = b"".join(file.read_bytes() for file in sorted((HERE / "driver").iterdir()))
    recipe = _PTXAS, _LIBRARIES, inspect.getsource(_default_functions), inspect.getsource(build)
    stamp, digest = folder / "built", compile_cache.digest(sources, recipe, real)
    run = functools.partial(subprocess.run, check=True, cwd=folder, text=True)
    (toolkit := folder / "nvidia/cu13").joinpath("bin").mkdir(parents=True, exist_ok=True)
    with stamp.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stamp.read_text() == digest:
            return folder
        run(["cc", "-fPIC", "-c", "-xc", "-", "-o", "defaults.o"], input=_default_functions())
        flags = "-std=gnu++17 -O2 -fwrapv -fno-strict-aliasing -fPIC -fvisibility-inlines-hidden -shared -Wl,-Bsymbolic"
        run(["c++", *flags.split(), HERE / "driver/driver.cc", "defaults.o", "-o", "new.so"])
        (folder / "new.so").replace(folder / "libcuda.so.1")
        links = {folder / f"lib{name}": "libcuda.so.1" for name in _LIBRARIES.split()}
        for link, target in (links | {toolkit / "nvvm": real / "nvvm"}).items():
            link.unlink(missing_ok=True)
            link.symlink_to(target)
        (toolkit / "bin/ptxas").write_text(_PTXAS.format(real=shlex.quote(str(real / "bin/ptxas"))))
        (toolkit / "bin/ptxas").chmod(0o755)
        stamp.write_text(digest)
    return folder


def cache_folder():
    """Returns the folder that keeps programs for this driver, ptxas and processor, which JAX's key leaves out."""
    driver, tools = (build() / "built").read_text(), compile_cache.versions(deviceless.folder())
    key = compile_cache.digest(driver, tools, compile_cache.processor_flags())
    (folder := compile_cache.GPU_FOLDER / key).mkdir(parents=True, exist_ok=True)
    return folder


@dataclasses.dataclass
class Machine:
    """A machine with stub GPUs.

    Attributes:
      folder: its working directory, which also gets the log and the user's cache.
      max_work: copies, collectives and kernels of about this many bytes or more are left out, and results then mean nothing.
      is_cached: whether compiled programs are kept between calls of the tests.
    """

    folder: Path
    devices: int = 1
    capability: int = 90
    mib: int = 81000
    max_work: int = 1 << 62
    is_cached: bool = True

    def environment(self):
        toolkit = build() / "nvidia/cu13"
        paths = HERE / "site", ROOT, build(), deviceless.folder(), deviceless.triton_folder()
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("JAX_", "XLA_", "TRITON_"))}
        variables = {
            "STUB_FOLDER": self.folder,
            "STUB_DEVICES": self.devices,
            "STUB_CAPABILITY": self.capability,
            "STUB_NAME": CARDS[self.capability],
            "STUB_MIB": self.mib,
            "STUB_MAX_WORK": self.max_work,
            "LD_LIBRARY_PATH": build(),
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "CUDA_ROOT": toolkit,
            "XDG_CACHE_HOME": self.folder / "cache",
            "JAX_PLATFORMS": "cuda,cpu",
            "JAX_SKIP_CUDA_CONSTRAINTS_CHECK": 1,
            "XLA_PYTHON_CLIENT_PREALLOCATE": "false",  # the allocator's own table would take 2 GB for each device
            "XLA_FLAGS": " ".join((f"--xla_gpu_cuda_data_dir={toolkit}", *_XLA_FLAGS)),
        }
        if self.is_cached:
            variables |= {"STUB_CACHED": 1, "JAX_COMPILATION_CACHE_DIR": cache_folder(), _THRESHOLD: 0}
        return inherited | {name: str(value) for name, value in variables.items()}

    def run_all(self, *commands, timeout=900, **variables):
        """Runs Python with each list of arguments at the same time, and returns their (exit code, output)."""
        started = []
        try:
            for arguments in commands:
                output = tempfile.TemporaryFile("w+")
                process = subprocess.Popen(
                    [sys.executable, *map(str, arguments)],
                    cwd=self.folder,
                    env=self.environment() | variables,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
                started.append((process, output))
            for process, output in started:
                process.wait(timeout)
                output.seek(0)
            return [(process.returncode, output.read()) for process, output in started]
        finally:
            for process, output in started:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
                output.close()

    def run(self, *arguments, **options):
        """Runs Python, checks its exit code and all launches so far, and returns its output."""
        ((code, output),) = self.run_all(arguments, **options)
        faults = self.log().faults()
        assert not faults and code == 0, f"{faults[:5]}\n{output[-6000:]}"
        return output

    def run_on_cpu(self, *arguments):
        """Runs Python on as many CPU devices, for comparison."""
        quick = {
            "JAX_DISABLE_MOST_OPTIMIZATIONS": "1",
            "JAX_COMPILATION_CACHE_DIR": os.environ["JAX_COMPILATION_CACHE_DIR"],
            "XLA_FLAGS": "",
            "PYTHONPATH": str(ROOT),
        }
        return self.run(*arguments, JAX_PLATFORMS="cpu", JAX_NUM_CPU_DEVICES=str(self.devices), **quick)

    def log(self):
        return Log(self.folder / "log.jsonl")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        machine = Machine(Path(os.environ.get("STUB_FOLDER", temporary)), is_cached=False)
        chosen = {name: value for name, value in os.environ.items() if name.startswith(("STUB_", "JAX_"))}
        code = subprocess.call([sys.executable, *sys.argv[1:]], env=machine.environment() | chosen)
        print("Launches:", dict(machine.log().kernels()), *(faults := machine.log().faults()), sep="\n")
        sys.exit(code or bool(faults))
