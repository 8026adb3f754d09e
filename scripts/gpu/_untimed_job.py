"""Checks the kernels or the model, or prepares the text, as a job of scripts/gpu/hour.py.

python -m scripts.gpu._untimed_job kernels FLAGS OF check.py...
python -m scripts.gpu._untimed_job model
python -m scripts.gpu._untimed_job text FOLDER VOCAB_SIZE MEGABYTES
"""

import collections
import dataclasses
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import jax
import numpy as np
import optax

from scape_gasloc import models
from scripts.gpu._jobs import Result, report

_MOST_ERROR = 0.05  # of a gradient in bfloat16, relative to its norm. A document that leaks into the next gives about 1.


def check_kernels(*flags: str) -> Result:
    """Counts the comparisons of scripts/gpu/check.py by their status, and lists those that failed."""
    out = Path("gpu_check.json")
    command = [sys.executable, "-m", "scripts.gpu.check", "--untimed", "--out", str(out), *flags]
    code, found = subprocess.run(command).returncode, json.loads(out.read_text())
    counts = collections.Counter(f"{row['implementation']} {row['status']}" for row in found["checks"])
    problems = [row for row in found["checks"] if row["status"] in ("wrong", "error")] + found["errors"]
    error = {"error": f"{len(problems)} checks failed, and {len(found['unchecked'])} operations had none"}
    return {"checks": counts, "problems": problems, "unchecked": found["unchecked"]} | (error if code else {})


def check_model() -> Result:
    """Compares the gradients of packed documents on the tuned path with those of plain float32, for three head sizes."""
    rng, errors, length = np.random.default_rng(0), {}, 63 if jax.default_backend() == "cpu" else 1023
    documents = np.cumsum(rng.random((2, length)) < [[0.5], [0.01]], axis=1, dtype=np.int32)
    batch = {"tokens": rng.integers(257, size=(2, length + 1), dtype=np.int32), "documents": documents}
    for size in (64, 96, 128):
        shape = {"n_layers": 1, "max_length": length, "head_dim": size, "init_std": 0.1}
        plain = dataclasses.replace(models.preset("demo"), **shape)  # type: ignore[arg-type]
        tuned, params = dataclasses.replace(plain, dtype="bfloat16", loss_chunk=48), models.init_params(plain)
        with jax.default_matmul_precision("highest"):
            wanted = jax.jit(jax.grad(models.loss_fn(plain)))(params, batch)
        found = jax.jit(jax.grad(models.loss_fn(tuned)))(params, batch)
        errors[size] = round(
            float(optax.tree.norm(optax.tree.sub(found, wanted)) / optax.tree.norm(wanted)), 4
        )
    is_right = all(error < _MOST_ERROR for error in errors.values())
    return {"checks": errors} | ({} if is_right else {"error": f"the gradients are off by {errors}"})


def prepare_text(folder: str, vocab_size: str, megabytes: str) -> Result:
    """Trains a tokenizer on the Python sources in a folder, and writes their tokens to ./text."""
    flags = ["--source", folder, "--files", "*.py", "--tokenizer", f"train:{vocab_size}", "--out", "text"]
    flags += [
        "--max-text-mb",
        megabytes,
        "--train-text-mb",
        "20",
        "--max-document-mb",
        "0.25",
        "--encoding",
        "utf-8",
    ]
    subprocess.run(
        [sys.executable, "-m", "scape_gasloc", "prepare", *flags, "--validation-fraction", "0.05"], check=True
    )
    parts = json.loads(Path("text/manifest.json").read_text())["parts"]
    return {"tokens": parts["train"]["tokens"], "parts": parts}


if __name__ == "__main__":
    jobs: dict[str, Callable[..., Result]] = {
        "kernels": check_kernels,
        "model": check_model,
        "text": prepare_text,
    }
    report(jobs[sys.argv[1]](*sys.argv[2:]))
