"""Checks a Hugging Face model, and prints the command that continues its training.

    scape-gasloc import FOLDER
    scape-gasloc train --config demo --checkpoint.parameters_from FOLDER

Reads Llama and GPT-2 models with config.json and .safetensors files. Nothing is converted or copied: training, generation
and evaluation read the folder itself. The check reads all of it and names what does not fit: a missing tensor or one of
another shape, a setting that the decoders do not have, or an output head in a model whose settings tie it to the embedding.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Annotated, ClassVar

import jax
import numpy as np
import tyro
from rich.console import Console
from rich.table import Table

from scape_gasloc import models
from scape_gasloc._files import place
from scape_gasloc._here import here, quoted
from scape_gasloc.commands._command import run
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.evaluate import trained


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """The model to check."""

    in_buckets: ClassVar[tuple[str, ...]] = ("folder",)

    folder: Annotated[Path, tyro.conf.Positional]
    """Folder with config.json and .safetensors files."""


def main(settings: Settings) -> None:
    folder, files = place(settings.folder), trained.hf_here(settings.folder)
    config, params = models.import_hf(files)
    broken = [
        jax.tree_util.keystr(path, simple=True, separator="/")
        for path, x in jax.tree_util.tree_leaves_with_path(params)
        if not np.isfinite(np.asarray(x)).all()
    ]
    if broken:
        raise ValueError(
            f"all numbers of {folder} must be finite, got others in {', '.join(broken[:4])}. Save it again."
        )
    table = Table("", "", title=str(folder), show_header=False)
    table.add_row("parameters", f"{models.num_params(config):,}")
    for name, value in config.to_dict().items():
        if name not in ("attention", "remat", "scan_unroll", "loss_chunk", "init_std"):
            table.add_row(name.replace("_", " "), str(value))
    try:
        tokenizer = get_tokenizer(files)
        table.add_row("tokenizer", f"{tokenizer.name}, {tokenizer.vocab_size:,} ids")
    except (ValueError, OSError) as error:
        table.add_row("tokenizer", f"cannot be read: {error}")
    console = Console(markup=False, emoji=False)
    console.print(table)
    console.print("To continue its training, on token files made with its tokenizer:")
    train = (
        f"scape-gasloc train --config {_nearest(config)} {trained.FLAG} {quoted(folder)} --data.source TOKENS"
    )
    console.print(f"    {here(train)}", soft_wrap=True, highlight=False)


def _nearest(config: models.Config) -> str:
    """The configuration whose model is nearest in size."""
    count = models.num_params(config)
    known = ("gpt345m",) if config.family == "gpt" else ("demo", "llama134m", "llama500m", "llama1p8b")
    return min(known, key=lambda name: abs(np.log(models.num_params(models.preset(name)) / count)))


def command() -> None:
    run(main, Settings, __doc__)
