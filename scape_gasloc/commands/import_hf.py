"""Checks a Hugging Face model, and prints the command that fine-tunes it.

    scape-gasloc import MODEL
    scape-gasloc train --config finetune --checkpoint.parameters_from MODEL --data.source TEXT

Reads GPT-2, Llama, Mistral, Qwen 2 and Qwen 3 models with config.json and .safetensors files, from a folder or the hub.
Nothing is converted: training, generation and evaluation read the same files. The check reads all of them and names what
does not fit: a missing tensor or one of another shape, a setting that the decoders do not have, or an output head in a model
whose settings tie it to the embedding.
"""

import dataclasses
from pathlib import Path
from typing import Annotated, ClassVar

import numpy as np
import tyro
from rich.table import Table

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import models
from scape_gasloc._files import place
from scape_gasloc._shell_commands import here, quote_path
from scape_gasloc._terminal import console_on
from scape_gasloc.commands._cli import run
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.evaluate import trained


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Selects the model to check."""

    in_buckets: ClassVar[tuple[str, ...]] = ("folder",)

    folder: Annotated[Path, tyro.conf.Positional]
    """Folder with config.json and .safetensors files, or OWNER/NAME on the hub."""


def main(settings: Settings) -> None:
    """Checks that a Hugging Face model can be imported, and prints its architecture and how to fine-tune it."""
    folder, files = place(settings.folder), trained.local_hf_folder(settings.folder)
    config, params = models.import_hf(files)
    broken = [name for name, x in named_leaves(params) if not np.isfinite(np.asarray(x)).all()]
    if broken:
        raise ValueError(
            f"the weights in {folder} contain NaN or infinity, in {', '.join(broken[:4])}. Download or save the model "
            "again."
        )
    table = Table("", "", title=str(folder), show_header=False)
    table.columns[1].overflow = "fold"
    table.add_row("parameters", f"{models.num_params(config):,}")
    for name, value in config.to_dict().items():
        if name not in ("attention", "remat", "scan_unroll", "loss_chunk", "init_std"):  # not architecture
            table.add_row(name.replace("_", " "), str(value))
    try:
        tokenizer = get_tokenizer(files)
        table.add_row("tokenizer", f"{tokenizer.name}, {tokenizer.vocab_size:,} ids")
        table.add_row("chat template", "yes" if getattr(tokenizer, "template", None) else "none")
    except (ValueError, OSError) as error:
        table.add_row("tokenizer", f"cannot be read: {error}")
    console = console_on()
    console.print(table)
    console.print("To fine-tune it on a file or folder of text or chats:")
    train = f"scape-gasloc train --config finetune {trained.FLAG} {quote_path(folder)} --data.source TEXT"
    console.print(f"    {here(train)}", soft_wrap=True, highlight=False)


def command() -> None:
    run(main, Settings, __doc__)
