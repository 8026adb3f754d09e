"""Prepares every Python process on the stub: answers the checks for the driver's files, and logs kernels' signatures."""

import functools
import gc
import importlib.machinery
import inspect
import json
import os
import sys
import traceback

from tests import compile_cache


def log(event, **fields):
    with open(os.path.join(os.environ["STUB_FOLDER"], "log.jsonl"), "a") as file:
        file.write(json.dumps({"event": event, **fields}) + "\n")


def log_signatures(module):
    """Makes a language's `call` log the bytes of the arrays that a kernel's source expects, in its order."""
    import numpy as np

    call, language = module.call, module.__name__.rpartition("_")[2]

    def size(x):
        return 0 if x is None else x.size * x.dtype.itemsize

    @functools.wraps(call)
    def logged(*args, **kwargs):
        given = inspect.signature(call).bind(*args, **kwargs).arguments
        outputs, into = given.get("outputs") or [given["output"]], given.get("into")
        into = into if isinstance(into, dict) else {} if into is None else {0: into}
        log(
            "signature",
            language=language,
            kernel=given["kernel"].__name__ if language == "triton" else given["name"],
            programs=given["programs"],
            operands=[size(x) for x in (*given["operands"], *given.get("after", ()))],
            outputs=[
                size(into.get(i)) or n * np.dtype(dtype).itemsize for i, (n, dtype) in enumerate(outputs)
            ],
            in_place=list(into),
            verifies=any(
                x.f_globals.get("__name__") == "pallas_kernels._verify" for x, _ in traceback.walk_stack(None)
            ),
        )
        return call(*args, **kwargs)

    module.call = logged


def answer(name, value):
    return lambda module: setattr(module, name, lambda: value)


AFTER_IMPORT = {
    "jax._src.hardware_utils": answer("has_visible_nvidia_gpu", True),
    "_scape_common.hosts.consistency": answer("gpu_models", {os.environ["STUB_NAME"]}),
    **{f"pallas_kernels._{language}": log_signatures for language in ("triton", "mosaic")},
}
if "STUB_CACHED" in os.environ:
    AFTER_IMPORT["jax_triton.triton_lib"] = compile_cache.cache_triton


class Finder:
    @staticmethod
    def find_spec(name, path, target=None):
        if name not in AFTER_IMPORT:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        load = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (load(module), AFTER_IMPORT[name](module))
        return spec


sys.meta_path.insert(0, Finder)
# JAX would load the real libraries, which torch brings along, in place of the stub's.
sys.modules.update({"nvidia.nccl": None, "nvidia.cudnn": None})
gc.set_threshold(50_000, 20, 100)  # as in tests/conftest.py
