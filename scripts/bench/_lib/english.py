"""The Llamas of the studies on English text, which has a vocabulary of 1,024 tokens."""

import json
import math
import pathlib
from typing import Any

from scripts.bench._lib.common import save

SHAPES = {
    0.1: (32, 2),
    0.3: (80, 2),
    1.0: (144, 3),
    3.0: (240, 4),
}  # millions of parameters -> (width, layers)
LENGTH = 64


def shape_of(size: float) -> dict[str, int]:
    """Returns the model's settings. As in the papers' Llamas, the feed-forward part has 8/3 of the width."""
    width, layers = SHAPES[size]
    heads, ff_width = width // 16, round(width / 6) * 16
    return dict(
        vocab_size=1024, n_layers=layers, width=width, n_heads=heads, ff_width=ff_width, n_kv_heads=heads
    )


def shrink_flags(size: float, rows: int) -> str:
    """Returns the flags that give a configuration a model of `SHAPES`, and a batch of `rows` short sequences."""
    shape = " ".join(f"--model.{name} {x}" for name, x in shape_of(size).items())
    batch = f"--data.length {LENGTH} --data.global_batch {rows} --data.accumulate 1"
    return f"{shape} --model.dtype float32 --model.remat none {batch}"


def on_grid(rate: float) -> float:
    """Returns the nearest power of the root of 2, times 0.001, so that tables share runs."""
    return float(f"{0.001 * 2 ** (round(2 * math.log2(rate / 0.001)) / 2):.3g}")


def bind_to_text(out: pathlib.Path, text: pathlib.Path) -> None:
    """Notes the text of a study's folder, and raises ValueError if it has runs on another."""
    if not (text / "manifest.json").is_file():
        raise ValueError(
            f"text must be a folder that scape-gasloc prepare made, but {text} has no manifest.json."
        )
    parts = json.loads((text / "manifest.json").read_text(encoding="utf-8"))["parts"]
    if not (noted := out / "text.json").exists():
        save(noted, parts, indent=1)
    elif _without_ids(json.loads(noted.read_text())) != _without_ids(parts):
        raise ValueError(
            f"{out} has runs on another text than {text}, and their losses do not compare. Use another --out."
        )


def _without_ids(parts: dict[str, Any]) -> dict[str, Any]:
    """Keeps the sizes and each document's length. Trainers of BPE may number equally frequent tokens in another order."""
    return {name: x | {"blake2b": x.get("blake2b", {}).get("documents")} for name, x in parts.items()}
