"""Compiles the papers' models for an H100, and prints the products that a step executes over those that the model needs.

    python -m tests.gpu_compile.compile_products

Attention is left out on both sides, since cuDNN computes it in one call for each pass.
"""

import dataclasses
import json
import math
import re

import jax
import numpy as np

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.simulate import gpu_compiler
from tests.gpu_compile import deviceless

NAMES = ("llama500m", "llama1p8b", "gpt345m", "gasloc134m")
_COMPUTATION = re.compile(r"^(?:ENTRY )?%?([\w.\-]+) \([^\n]*\{\n(.*?)^\}", re.MULTILINE | re.DOTALL)
_SHAPES = re.compile(r"%([\w.\-]+) = \(?\w+\[([\d,]*)\]")
_PRODUCT = re.compile(r"custom-call\(%([\w.\-]+),.*__cublas.*\"lhs_contracting_dimensions\":\[\"(\d)\"\]")


def multiplications(text):
    """Counts the multiplications of a program's products, and its calls of cuBLAS and of cuDNN."""
    bodies = dict(_COMPUTATION.findall(text))

    def count(name):
        shapes = {x: [int(n) for n in dims.split(",") if n] for x, dims in _SHAPES.findall(bodies[name])}
        total = np.zeros(3)
        for line in bodies[name].splitlines():
            if found := _PRODUCT.search(line):
                total += math.prod(shapes[_SHAPES.search(line)[1]]) * shapes[found[1]][int(found[2])], 1, 0
            total[2] += "__cudnn$fmha" in line
            if called := re.search(r"(?:calls|body)=%([\w.\-]+)", line):
                trips = re.search(r'"known_trip_count":\{"n":"(\d+)"', line)
                total += count(called[1]) * (int(trips[1]) if trips else 1)
        return total

    return count(re.search(r"^ENTRY %?([\w.\-]+)", text, re.MULTILINE)[1])


def main(*names):
    gpu_compiler.allow_cudnn()
    mesh = jax.sharding.Mesh(np.array(deviceless.devices(1)), ("data",))
    for name in names:
        config = settings.preset(name)
        rows, length = (
            config.data.global_batch // (config.mesh.workers * config.data.accumulate),
            config.data.length,
        )
        model = dataclasses.replace(
            config.model.build(), attention="cudnn", remat=False
        )  # as on a card of 80 GB
        params = models.abstract_params(model)
        leaves, treedef = jax.tree.flatten(
            (params, {"tokens": jax.ShapeDtypeStruct((rows, length + 1), np.int32)})
        )
        step = jax.jit(jax.value_and_grad(models.loss_fn(model)))
        compiled = deviceless.compile_on(
            mesh, step, *treedef.unflatten(deviceless.replicated(mesh, leaves)), spills=True
        )
        executed, products, attentions = multiplications(compiled.as_text())
        weights = sum(x.size for path, x in named_leaves(params["layers"]) if path.endswith("kernel"))
        needed = 3 * rows * length * (weights + model.vocab_size * model.width)
        counts = {"products": products, "attentions": attentions, "layers": model.n_layers}
        print(
            json.dumps({"model": name, "executed over needed": round(executed / needed, 4), **counts}),
            flush=True,
        )


if __name__ == "__main__":
    for report in deviceless.run("tests.gpu_compile.compile_products", *NAMES, with_code=False):
        print(report)
