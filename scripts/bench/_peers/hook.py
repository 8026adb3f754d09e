"""The cases of the part "hook" of peers.py, whose ranks run torch_hooks.py."""

import dataclasses
import json
import sys
import tempfile
from typing import Any

import numpy as np

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import models
from scape_gasloc.launch._cluster import Cluster
from scripts.bench._lib.common import make_links
from scripts.bench._lib.interface import LINK
from scripts.bench._lib.processes import ROOT, run_on_cluster
from scripts.bench._peers.ours import model_of
from scripts.bench._peers.task import MARK, Task

CASES = {
    "memory": Task(1, 64, 257, length=1, batch=1, form="memory"),  # with shapes of its own
    "CPU time": Task(6, 384, 257, length=8, batch=1, processes=2, is_linear=True, period=4, form="exchange"),
    "slow link": Task(6, 384, 257, length=128, batch=16, processes=2, form="step"),
    "distilgpt2": Task(
        1, 64, 257, length=64, batch=2, processes=2, pretrained="distilbert/distilgpt2", form="finetune"
    ),
}


def measure(task: Task, turns: int) -> dict[str, Any]:
    """Returns the first rank's figures. Each rank has one thread, and whole steps run over links of 25 Mbit/s."""
    cluster = make_links(2, bandwidth=25e6) if task.form == "step" else Cluster(task.processes, loopback=True)
    with cluster, tempfile.TemporaryDirectory() as folder:
        task = dataclasses.replace(task, weights=f"{folder}/weights.npz")
        np.savez(task.weights, **dict(named_leaves(models.init_params(model_of(task)))))
        arguments, link = (json.dumps(dataclasses.asdict(task)), str(turns)), LINK if cluster.shaped else "lo"
        command = [sys.executable, "-m", "scripts.bench._peers.torch_hooks", *arguments]
        environment = {"PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": link, "OMP_NUM_THREADS": "1"}
        lines = run_on_cluster(cluster, command, environment)
    return json.loads(next(line for line in lines if MARK in line).split(MARK)[1])
