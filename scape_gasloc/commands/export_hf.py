"""Writes a trained model in Hugging Face format, for transformers and whatever else reads that.

    scape-gasloc export runs/demo-1 --out exported
    scape-gasloc export runs/gasloc-demo-1 --out exported --worker 3 --dtype bfloat16

Takes the run's newest intact checkpoint, and from a run in rounds the mean of its workers, or one of them. The folder then
holds config.json, generation_config.json, model.safetensors and the tokenizer's files:

    transformers.AutoModelForCausalLM.from_pretrained("exported"), transformers.AutoTokenizer.from_pretrained("exported")

A fine-tuned model keeps its chat template, stop tokens and sampling settings. A model that was trained from scratch on plain
text has its end token as both bos_token and eos_token, and its tokenizer adds nothing to a prompt, unless the text was
prepared with --first-token. tokenizer.json is that of the training, though for some models transformers 5 replaces parts of
it and cuts a few texts differently. A run of version 0.1.0 takes the tokenizer of its token files, or --tokenizer.
"""

import dataclasses
import hashlib
import os
import tempfile
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import tyro

from _scape_common.memory.heap import share_one_arena
from scape_gasloc import models
from scape_gasloc._buckets import MAX_S3_BYTES, BucketPath
from scape_gasloc._files import Place, names_below, place, write_atomically
from scape_gasloc.commands._cli import run
from scape_gasloc.data import _hf_metadata
from scape_gasloc.evaluate import trained
from scape_gasloc.report import metrics
from scape_gasloc.report.progress import amount

_MODEL_FILES = ("config.json", ".safetensors")
_MARK = ".exported-from"  # holds the digest of the source, by which a later export knows that it may replace this one


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Selects the model and the export format."""

    in_buckets: ClassVar[tuple[str, ...]] = ("run", "out")

    run: Annotated[Path, tyro.conf.Positional]
    """Folder of the run, on a disk or in a bucket, or RUN/checkpoints/STEP for an earlier checkpoint."""
    out: Path
    """Folder for the model, also in a bucket. It replaces an earlier export of the same run, but no other model."""
    worker: int | None = None
    """Take this worker's parameters from a run in rounds, counted from 0. The default is the mean of all workers."""
    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the stored numbers. Those of the run are float32; bfloat16 takes half the space and rounds them."""
    tokenizer: str = ""
    """Name or folder of the tokenizer. The default is the one that made the run's data."""


def main(settings: Settings) -> None:
    """Exports the model of a run, unless --out holds a model that is no earlier export of that run."""
    if trained.is_hf(settings.run):
        raise ValueError(
            f"{place(settings.run)} is in Hugging Face format already. Name the folder of a run to export."
        )
    source = _identify(trained._run_and_step(settings.run).run)
    check_out(settings.out, "--out", source)
    share_one_arena()  # so that the reading threads reuse each other's memory
    model = trained.load(settings.run, worker=settings.worker, tokenizer=settings.tokenizer)
    write(model, settings.out, settings.dtype, source)


def _identify(run: Place) -> str:
    """Returns a run's place and its first record, whose timings tell it from an earlier run of that name."""
    first = next(metrics._stream_records(run), None)
    return f"{run.resolve() if isinstance(run, Path) else run} {first}"


def check_out(out: Place, flag: str, source: str) -> None:
    """Raises ValueError unless a model may be written there. It may replace only an earlier export of its `source`."""
    out = place(out)
    if (out / trained.CHECKPOINT_FOLDER).exists():
        raise ValueError(f"{flag} must not be a run's folder, got {out}. Name a new one.")
    if out.exists() and not out.is_dir():
        raise ValueError(f"{flag} must be a folder, but {out} is a file. Name another.")
    is_earlier_export = (out / _MARK).is_file() and (out / _MARK).read_bytes() == _digest(source)
    if is_earlier_export:
        return
    if any(name.endswith(_MODEL_FILES) for name in names_below(out) if "/" not in name):
        raise ValueError(
            f"{flag} {out} holds another model, which would be lost. Name a new folder, or remove it."
        )


def _digest(source: str) -> bytes:
    """Names a source without its path or address, since the folder may be published."""
    return hashlib.sha256(os.fsencode(source)).hexdigest().encode()


def write(model: trained.Trained, out: Place, dtype: Literal["float32", "bfloat16"], source: str) -> None:
    """Writes a model with its tokenizer, and says so."""
    out = place(out)
    write_atomically(out / _MARK, _digest(source))
    size = _upload_model(model, out, dtype) if isinstance(out, BucketPath) else _save_model(model, out, dtype)
    shape = f"a context of {model.config.max_length:,} tokens, {models.num_params(model.config):,} parameters"
    print(f"{model.description}: {shape} in {dtype}, {amount(size)} in {out}")


def _save_model(model: trained.Trained, out: Path, dtype: Literal["float32", "bfloat16"]) -> int:
    """Exports a model and its tokenizer, and returns the folder's size in bytes."""
    models.export_hf(model.config, model.params, out, dtype, end_of_text=model.tokenizer.end_of_text)
    _hf_metadata.export(model.origin, model.tokenizer, out)
    return sum(path.stat().st_size for path in out.iterdir())


def _upload_model(model: trained.Trained, out: BucketPath, dtype: Literal["float32", "bfloat16"]) -> int:
    """Exports the model into a temporary folder, uploads that, and returns the size in bytes."""
    size = models.num_params(model.config) * (4 if dtype == "float32" else 2)  # bytes a parameter
    if out.scheme == "s3" and size > MAX_S3_BYTES:
        raise ValueError(
            f"the model has {amount(size)} in {dtype}, and one upload to S3 takes {amount(MAX_S3_BYTES)} at most. Export "
            "into a folder on this machine, and copy that with `aws s3 sync`."
        )
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        size = _save_model(model, folder, dtype)
        # The weights come last, since they make the folder a model.
        for file in sorted(names_below(folder), key=lambda file: file.endswith(".safetensors")):
            (out / file).write_bytes((folder / file).read_bytes())
    return size


def command() -> None:
    run(main, Settings, __doc__)
