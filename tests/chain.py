"""From text to a model in transformers, by the commands that a user types: prepared, trained, scored, exported, read back.

    python -m tests.chain --source ~/.pyenv/versions --files '*.py' --out runs/chain.json

Each command runs in a process of its own, as from a shell. At the end transformers has to find the perplexity that
scripts/evaluate.py found. Needs transformers, torch and lm-eval (make ecosystem). tests/test_chain.py runs it small; so does
--smaller="--model.n_layers 1 --model.width 64 --data.global_batch 8", in one word.
"""

import dataclasses
import importlib.util
import json
import math
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import tyro

from scape_gasloc.data.token_file import open_tokens
from scripts.bench._lib.common import provenance

ROOT = Path(__file__).parents[1]
NEEDED = ("torch", "transformers", "lm_eval")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """The chain; by default 200 MB of text and 200 steps."""

    source: str
    """A folder of text, or what else scripts/prepare_data.py takes."""
    files: str = ""
    """Which files of it, such as '*.py'."""
    text_mb: float = 200.0
    """How much of it."""
    vocab_size: int = 8000
    recipe: str = "llama134m"
    """Preset of scripts/pretrain.py."""
    smaller: str = (
        "--model.n_layers 4 --model.width 256 --model.n_heads 4 --model.n_kv_heads 2 --model.ff_width 768 "
        "--data.length 256 --data.global_batch 16 --data.accumulate 1 --schedule.learning_rate 1e-3 "
        "--schedule.end_learning_rate 1e-4 --mesh.data 4 --mesh.platform cpu --eval.every 100 --eval.final_batches 16"
    )
    """What makes that recipe one for two cores: options of scripts/pretrain.py."""
    steps: int = 200
    questions: int = 50
    """Of each local task."""
    most_tokens: int = 50_000
    """Held-out tokens for the perplexity."""
    out: Path | None = None
    """Also write the figures here, as JSON."""


def command(script: str, *arguments: object) -> float:
    """Runs one of scripts/, showing what it prints; returns its seconds."""
    began = time.monotonic()
    shown = [f"scripts/{script}", *map(str, arguments)]
    print("$ python", *shown, flush=True)
    done = subprocess.run([sys.executable, *shown], cwd=ROOT, stdin=subprocess.DEVNULL)
    if done.returncode:  # it has said why
        sys.exit(done.returncode)
    return time.monotonic() - began


def main(settings: Settings) -> dict[str, Any]:
    if missing := [name for name in NEEDED if importlib.util.find_spec(name) is None]:
        sys.exit(f"this needs {', '.join(missing)}, not installed here. Run `make ecosystem` first.")
    secs: dict[str, float] = {}
    with tempfile.TemporaryDirectory() as made:
        folder = Path(made)
        data, run, exported, scores = (folder / name for name in ("data", "run", "exported", "scores.json"))
        secs["prepare"] = command(
            "prepare_data.py", "--source", settings.source, *(["--files", settings.files] if settings.files else []),
            "--max-text-mb", settings.text_mb, "--tokenizer", f"train:{settings.vocab_size}", "--out", data,
        )  # fmt: skip
        manifest = json.loads((data / "manifest.json").read_text())
        secs["train"] = command(
            "pretrain.py", "--config", settings.recipe, *shlex.split(settings.smaller), "--run.steps", settings.steps,
            "--run.folder", run, "--data.source", data, "--model.vocab_size", manifest["tokenizer"]["vocab_size"],
        )  # fmt: skip
        secs["export"] = command("export_hf.py", run, "--out", exported)
        tokens = data / "validation.tokens"
        secs["evaluate"] = command(
            "evaluate.py", run, exported, "--tasks", "stdlib", "--limit", settings.questions, "--tokens", tokens,
            "--most-tokens", settings.most_tokens, "--dtype", "float32", "--out", scores,
        )  # fmt: skip
        found = json.loads(scores.read_text())["models"]
        ours, read_back = (found[str(path)]["scores"] for path in (run, exported))
        theirs = perplexity_in_transformers(exported, tokens, settings.most_tokens)
    result = {
        **provenance("chain"),
        "command": "python -m tests.chain",
        "text_bytes": sum(part["text_bytes"] for part in manifest["parts"].values()),
        "tokens": sum(part["tokens"] for part in manifest["parts"].values()),
        "recipe": settings.recipe,
        "steps": settings.steps,
        "secs": secs,
        "scores": {Path(name).name: value for name, value in ours.items()},
        "scores_read_back": {Path(name).name: value for name, value in read_back.items()},
        "perplexity": ours[str(tokens)]["perplexity"],
        "perplexity_in_transformers": theirs,
    }
    print(json.dumps(result, indent=1))
    if settings.out:
        settings.out.write_text(json.dumps(result, indent=1) + "\n")
    return result


def perplexity_in_transformers(folder: Path, tokens: Path, most: int) -> float:
    """Of the first `most` tokens, in windows of the model's longest input, each but the first predicted once."""
    import torch
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval()
    ids = np.asarray(open_tokens(tokens).tokens[:most]).astype(np.int64)
    length = min(model.config.max_position_embeddings, len(ids) - 1)
    total = 0.0
    for start in range(0, len(ids) - 1, length):
        row = torch.from_numpy(ids[start : start + length + 1])
        with torch.no_grad():
            logits = model(row[None, :-1]).logits[0]
        total += float(torch.nn.functional.cross_entropy(logits, row[1:], reduction="sum"))
    return math.exp(total / (len(ids) - 1))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that its temporary folder goes
    main(tyro.cli(Settings, description=__doc__))
