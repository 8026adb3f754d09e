"""What one H100 holds for eight workers that share it, by XLA's plan and by the trainer's estimate.

    python -m tests.gpu_compile.compile_shared --out runs/shared_memory.json

The model and the batches are those of llama134m, unless a way says otherwise; needs no GPU (make gpu-compile).
"""

import argparse
import dataclasses
import json
from pathlib import Path
from typing import Any

from scape_gasloc import config as settings
from scape_gasloc.simulate.compiled_memory import compiled_memory
from scape_gasloc.train._memory import estimate_memory

# Name -> the configuration, and what is changed in it.
WAYS: dict[str, tuple[str, dict[str, Any]]] = {
    "gasloc": ("gasloc134m", {}),
    "gasloc, remat": ("gasloc134m", {"model.remat": True}),
    "gasloc, remat, together": ("gasloc134m", {"model.remat": True, "mesh.together": True}),
    "gasloc, each of two cards": ("gasloc134m", {"mesh.workers_per_device": 4}),
    "the recipe gasloc134m": ("gasloc134m", {"model.preset": "gasloc134m", "data.global_batch": 1024}),
    "spice": (
        "gasloc134m",
        {"outer.topology": "random_ring", "outer.peers": 4, "outer.payload_density": 0.09},
    ),
    "diloco": ("gasloc134m", {"outer.name": "diloco"}),
    "diloco in int2": ("gasloc134m", {"outer.name": "diloco", "outer.payload_dtype": "int2"}),
    "noloco": ("gasloc134m", {"outer.name": "noloco"}),
    "scape in 2 islands of 4": ("gasloc134m", {"optimizer.name": "scape", "mesh.worker": 2, "mesh.data": 4}),
    "adamw": ("llama134m", {"optimizer.name": "adamw"}),
    "onebit": ("llama134m", {"optimizer.name": "onebit", "optimizer.density": 1.0}),
    "scape": ("llama134m", {}),
    "scape sharded": ("llama134m", {"optimizer.sharded": True}),
    "demo": ("llama134m", {"optimizer.name": "demo", "optimizer.density": 0.0078}),
    "sparseloco": ("llama134m", {"optimizer.name": "sparseloco", "optimizer.density": 0.0156}),
    "topk": ("llama134m", {"optimizer.name": "topk_adamw", "optimizer.density": 0.01}),
}


def report(way: str) -> dict[str, Any]:
    preset, changes = WAYS[way]
    common = {"mesh.workers_per_device": 8, "model.preset": "llama134m", "data.global_batch": 512}
    config = settings.update(settings.preset(preset), common | changes)
    estimate = estimate_memory(config, on_gpu=True).total_bytes
    return {"way": way, **dataclasses.asdict(compiled_memory(config)), "estimated_bytes": estimate}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ways", nargs="*", default=list(WAYS), choices=list(WAYS))
    parser.add_argument("--out", type=Path)
    given, reports = parser.parse_args(), []
    for way in given.ways:
        reports.append(report(way))
        print(reports[-1], flush=True)
    if given.out:
        given.out.write_text(json.dumps(reports, indent=1) + "\n")
