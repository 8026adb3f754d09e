"""Measures examples/torch_hook.py beside plain DDP, each on two ranks with one thread."""

import contextlib
import importlib.util
import json
import pathlib
import statistics
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

import numpy as np

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import models
from scape_gasloc.launch import Cluster
from scripts.bench._lib.processes import ROOT
from scripts.bench._lib.tables import Row
from scripts.bench._lib.workers import Workers
from scripts.bench._speed.model import LENGTH, ROWS, Size, initializer

PYTORCH = "PyTorch"
# The hook refreshes its sketches in each of its first 16 steps, and then in every fourth.
_WARM_UP, _PERIOD, _TURNS = 16, 4, 3


def python_with_torch() -> str:
    if (own := ROOT / ".venv-torch" / "bin" / "python").exists():
        return str(own)
    if not importlib.util.find_spec("torch"):
        raise ValueError(f"the part {PYTORCH} needs torch. Run make test-torch, or name the other --parts.")
    return sys.executable


def measure(size: Size) -> Iterator[Row]:
    """Yields the CPU seconds of a step and a rank's peak bytes beyond its imports, for plain DDP and then for the hook."""
    heads = size.width // size.head
    config = models.LlamaConfig(
        vocab_size=size.vocabulary,
        n_layers=size.layers,
        width=size.width,
        ff_width=size.matrices["up"][1],
        n_heads=heads,
        n_kv_heads=heads // 2,
        max_length=LENGTH,
    )
    draw, shapes = initializer(), named_leaves(models.abstract_params(config))
    environment = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": str(ROOT)}
    with contextlib.ExitStack() as stack:
        weights = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())) / "weights.npz"
        arrays: Any = {name: draw(None, x.shape) + ("norm" in name) for name, x in shapes}
        np.savez(weights, **arrays)
        command = [python_with_torch(), "-m", "scripts.bench._speed.torch_rank", str(weights)]
        command += [json.dumps(config.to_dict() | {"head_dim": size.head}), str(ROWS)]
        groups = []
        for exchange in ("float32", "compress"):
            ranks = Workers(Cluster(2, loopback=True), [*command, exchange], environment=environment)
            groups.append(stack.enter_context(ranks))
            ranks.ask(steps=_WARM_UP)
        turns = [[ranks.ask(steps=_PERIOD)[0] for ranks in groups] for _ in range(_TURNS)]
    for results in zip(*turns, strict=True):
        yield {"step": statistics.median(x["step"] for x in results), "peak": results[-1]["peak"]}
