"""Draws command lines, and records what they resolve to.

    python -m tests.scape_gasloc.config.command_lines > tests/scape_gasloc/config/resolved.jsonl

The stored record is from commit 260d564e, with the changelog's upgrade steps. Writing it again would hide what has
changed since.
"""

import contextlib
import json
import random
import tempfile
from pathlib import Path

from scape_gasloc import config as settings
from scape_gasloc.commands.pretrain import parse
from scape_gasloc.config.presets import PRESETS

FLAGS = """
run.steps 60, run.steps 300, run.steps 8000, model.width 256, model.tie_embeddings False, model.max_length 64,
data.global_batch 2048, data.length 32, data.accumulate 2, data.accumulate 1, mesh.data 2, mesh.data 3, mesh.data 64,
mesh.worker 1, mesh.worker 32 data.global_batch 1024, mesh.fsdp 2, optimizer.name adamw, optimizer.name adams,
optimizer.name muon, optimizer.name onebit, optimizer.name scape, optimizer.density 0.25, optimizer.whiten False,
optimizer.whiten True, optimizer.bits 2, optimizer.name adamw optimizer.bits 2, optimizer.overlap True, optimizer.b1 0.8,
optimizer.sharded True, optimizer.rule paper, optimizer.no_decay norm, optimizer.linger 2,
schedule.learning_rate 0.002, schedule.learning_rate 1e-6, schedule.end_learning_rate 1e-5, schedule.warmup_fraction 0.1,
outer.name none, outer.name none mesh.worker 1, outer.name gasloc mesh.worker 4 mesh.data 1, outer.name diloco,
outer.name dadam, outer.name local_sgd, outer.name noloco, swarm.join 127.0.0.1:7447 mesh.worker 1, link.bandwidth 1gbit
"""
OF_ROUNDS = """
outer.local_steps 30, outer.local_steps 1, outer.learning_rate 0.81, outer.momentum 0.5, outer.topology ring,
outer.topology exponential, outer.delay 2, outer.fragments 2, outer.payload_dtype bfloat16, outer.payload_density 0.1,
outer.adapt True outer.fewest_steps 6, outer.name diloco outer.payload_dtype int4, outer.peers 4
"""
STARTS = [
    *(f"--config {name}" for name in (*PRESETS, "demo", "scape-demo", "finetune", *["gasloc-demo"] * 4)),
    *(f"--config {name} --config-file own.yaml" for name in ("demo", "gasloc-demo", "finetune")),
    *(f"--config-file {name}/config.json" for name in ("demo", "gasloc-demo", "gasloc134m")),
    *(f"--resume {name}" for name in ("demo", "gasloc-demo")),
]


def draw(rng):
    start = rng.choice(STARTS)
    choices = FLAGS.split(",") + OF_ROUNDS.split(",") * 2 * ("gasloc" in start)
    words = " ".join(rng.sample(choices, rng.randint(1, 3))).split()
    return " ".join([start, *(f"--{key} {x}" for key, x in zip(words[::2], words[1::2], strict=True))])


def write_files():
    Path("own.yaml").write_text("run.steps: 500\noptimizer:\n  b2: 9e-1\nlog:\n")
    for name in ("demo", "gasloc-demo", "gasloc134m"):
        Path(name).mkdir()
        parse(["--config", name])[0].save(f"{name}/config.json")


def resolved(line):
    """Returns the settings that are not the defaults, or None if the line is refused."""
    try:
        values, defaults = settings.dotted(parse(line.split())[0]), settings.dotted(settings.Config())
    except ValueError:
        return None
    return json.loads(json.dumps({key: x for key, x in values.items() if x != defaults[key]}))


if __name__ == "__main__":
    rng = random.Random(0)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_files()
        for line in dict.fromkeys([*STARTS, *(draw(rng) for _ in range(500))]):
            print(json.dumps([line, resolved(line)], separators=(",", ":")))
