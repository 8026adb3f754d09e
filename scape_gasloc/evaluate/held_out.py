"""Computes the loss, perplexity and bits per byte of a trained model on a token file."""

import dataclasses
import math
from pathlib import Path

from jax.sharding import Mesh

from scape_gasloc.data._loader import eval_batches
from scape_gasloc.data._text_bytes import TextBytes
from scape_gasloc.data._tokenizer_comparison import tokenizer_mismatch
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.evaluate._evaluate import evaluate
from scape_gasloc.evaluate.trained import Trained


def score_tokens(
    model: Trained, mesh: Mesh, path: Path, batch_tokens: int = 8192, most: int = 0
) -> dict[str, float]:
    """Scores the first `most` tokens of a file, or all of them for 0, in windows of the model's maximum length.

    Each token counts once. Bits per byte refer to the bytes of the text in UTF-8, so models with different tokenizers can be
    compared.
    """
    file = open_tokens(path)
    if difference := tokenizer_mismatch(file, model.tokenizer):
        raise ValueError(
            f"the tokens must be of the model's tokenizer {model.tokenizer.name!r}, got {file.tokenizer_name!r} in {path}: "
            f"{difference}. Prepare the text again with the model's tokenizer."
        )
    if most and most < len(file):
        header = dataclasses.replace(file.header, count=most)
        file = dataclasses.replace(file, header=header, tokens=file.tokens[:most])
    length = min(model.config.max_length, len(file) - 1)  # The first token is no target.
    # A short file gets a smaller batch, since padding takes as much time and memory as tokens.
    tokens_per_device = min(batch_tokens, math.ceil(len(file) / mesh.size) + length - 1)
    rows = mesh.size * max(1, tokens_per_device // max(1, length))
    batches = eval_batches(file, rows, length, num_workers=mesh.size)
    result = evaluate(model.config, model.params, batches, mesh, mesh.axis_names)
    assert result is not None
    result = dataclasses.replace(result, text_bytes=TextBytes(model.tokenizer).of_batches(batches))
    return {
        "bits_per_byte": result.bits_per_byte or math.nan,
        "perplexity": result.perplexity,
        "loss": result.loss,
        "tokens": result.tokens,
    }
