"""What whitening or `compress` adds to a step of llama500m, by XLA's program for eight H100s. No GPU is needed."""

import json
import math
import re
from collections.abc import Iterator

from _scape_common.collectives.hlo_parser import _called_computation_names, _parse_hlo_computations
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.simulate import gpu_compiler
from scape_gasloc.simulate.compiled_memory import _compile_step
from scape_jax._compress.subspace import REFRESH_EVERY
from scape_jax._whiten.transformation import EVERY
from scripts.bench._lib.tables import Row

WAYS: dict[str, tuple[str, dict[str, object]]] = {
    "AdamW": ("llama500m", {"optimizer.name": "adamw"}),
    # A program does not show the products inside its kernels.
    "AdamW with compress": (
        "llama500m",
        {"optimizer.name": "adamw", "optimizer.bits": 2, "optimizer.implementation": "xla"},
    ),
    "onebit": ("llama500m-onebit", {"optimizer.whiten": False}),
    "whitened onebit": ("llama500m-onebit", {"optimizer.whiten": True}),
    "whitened SCAPE": ("llama500m", {"optimizer.whiten": True}),
}


def rows() -> Iterator[Row]:
    found = {
        way: gpu_compiler.run(__name__, way)[0] for way in WAYS
    }  # `main`, in a process with the compiler
    for way, x in found.items():
        yield {
            "optimizer": way,
            "operations, against AdamW": f"{x['operations'] / found['AdamW']['operations'] - 1:+.2%}",
            "state, bytes per parameter": f"{x['state_bytes']:.1f}",
        }


def operations(text: str, refresh_every: int = EVERY) -> float:
    """Of the matrix products of a program, as a mean over the steps. Attention by cuDNN does not count."""
    computations = _parse_hlo_computations(text)

    def sizes(types: str) -> list[int]:
        return [int(n) for n in re.findall(r"\d+", re.findall(r"\[([\d,]*)\]", types)[0])]

    def inside(name: str) -> float:
        total = 0.0
        for result, opcode, rest in computations[name].values():
            if summed := re.search(r'lhs_contracting_dim\w+"?[:=][\[{]([^\]}]*)', rest):
                if opcode == "dot" or "__cublas" in rest:
                    left = sizes(computations[name][re.findall(r"%([\w.\-]+)", rest)[0]].result)
                    total += 2 * math.prod(
                        sizes(result) + [left[int(i)] for i in re.findall(r"\d+", summed[1])]
                    )
            elif opcode == "while":
                times = re.search(r'"known_trip_count":\{"n":"?(\d+)', rest)
                each = inside(_called_computation_names(rest, "body")[0])
                assert times or not each, "a loop of unknown length has products"
                total += each * int(times[1]) if times else 0
            elif opcode == "conditional":  # the only ones with products refresh roots or subspaces
                names = _called_computation_names(
                    rest, "branch_computations", "false_computation", "true_computation"
                )
                total += max(map(inside, names)) / refresh_every
            elif opcode in ("call", "fusion"):
                total += sum(map(inside, _called_computation_names(rest, "to_apply", "calls")))
        return total

    return inside("ENTRY")


def main(way: str) -> None:
    """Prints the figures as a line of JSON."""
    name, changes = WAYS[way]
    config = settings.update(settings.preset(name), {**changes, "model.attention": "cudnn"})
    gpu_compiler.allow_cudnn()
    program = _compile_step(config, config.mesh.devices)
    memory, parameters = program.memory_analysis(), models.num_params(config.model.build())
    assert memory is not None
    found = {
        "operations": operations(program.as_text() or "", REFRESH_EVERY if config.optimizer.bits else EVERY),
        "state_bytes": memory.argument_size_in_bytes / parameters - 4,
    }
    print(json.dumps(found), flush=True)
