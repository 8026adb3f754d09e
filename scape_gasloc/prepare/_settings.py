"""Defines the settings of scape-gasloc prepare."""

import dataclasses
import math
import os
import pathlib
from typing import Any, ClassVar


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Makes token files from text."""

    is_for_model: ClassVar[bool] = False  # whether the tokenizer is a run's model's, not the user's choice

    source: str
    """A file or folder of text, source code, JSON, tables (.csv, .tsv) or parquet, compressed or not.
    Or stdlib, openwebtext, slimpajama6b, fineweb-10bt, or the name of another data set on the Hugging Face hub.
    Or token files (.bin, .npy, .ds), as of nanoGPT, llm.c or Megatron: their folder, one of them, or Megatron's prefix."""
    out: pathlib.Path
    """The folder for the token files, which is then --data.source of scape-gasloc train."""
    tokenizer: str = ""
    """byte, gpt2, OWNER/NAME on the hub, a folder with a tokenizer.json, or train:32000 to train one of that many ids.
    By default byte. Token files need the one that made them, unless nanoGPT's meta.pkl has their characters."""
    column: str = "text"
    """The name of the column of text in JSON, tables, parquet and data sets, or its number in a table without names.
    Records that have a chat, a question and its answer, or input_ids need none."""
    subset: str = ""
    """The subset of a data set on the hub that has several."""
    split: str = "train"
    """The split of a data set on the hub. With all, no file or record is held out for being named test or validation."""
    revision: str = ""
    """The branch, tag or commit of a data set on the hub. By default the newest commit, which the manifest names."""
    files: str = ""
    """The files to read from a folder, such as '*.md'.
    By default the kind with the most bytes: parquet, JSON lines, tables, or text and source code."""
    separator: str = ""
    """Separates the documents of a text file, such as '\\n\\n'. Without it, each file is one document."""
    encoding: str = ""
    """The encoding of files without a byte-order mark, such as cp1252 for Windows in Western Europe.
    By default, documents that are not valid UTF-8 are left out. With utf-8, wrong bytes are replaced and counted."""
    validation_fraction: float = 0.01
    """The fraction of documents for validation. A hash of the text chooses them, so copies are in the same split.
    Files that are named for validation take its place. Of token files without those, the end of each is held out."""
    max_document_mb: float = 16.0
    """Leaves out documents of more than this many megabytes, which bounds the memory."""
    max_text_mb: float = math.inf
    """Stops after this much text."""
    train_text_mb: float = 200.0
    """Trains a tokenizer on this much text from the start of the source."""
    first_token: bool = False
    """Begins each document with the token that the tokenizer puts before a prompt, such as Llama's <s>: for fine-tuning a
    model that was trained so."""
    workers: int = 0
    """The number of processes that encode. 0 uses one for each core. The files do not depend on it."""
    restart: bool = False
    """Deletes the data of earlier calls in the folder, finished or not."""

    def __post_init__(self) -> None:
        for name in ("source", "tokenizer"):
            object.__setattr__(self, name, os.path.expanduser(getattr(self, name)))
        object.__setattr__(self, "out", pathlib.Path(os.path.expanduser(str(self.out))))
        try:
            b"    ".decode(self.encoding or "utf-8", "ignore")  # Four bytes are a character even in UTF-32.
        except LookupError, UnicodeError:
            raise ValueError(
                f"encoding must be one that Python knows, got {self.encoding!r}. Use cp1252 for Windows in Western Europe, "
                "latin-1, cp1250, cp1251, shift_jis or gb18030."
            ) from None
        if not 0 < self.validation_fraction < 1:
            raise ValueError(
                f"validation_fraction must be in (0, 1), got {self.validation_fraction}. Use 0.01."
            )
        if not (0 < self.max_document_mb <= 1024 and self.max_text_mb > 0 and self.train_text_mb > 0):
            raise ValueError(
                f"max_document_mb must be in (0, 1024], max_text_mb and train_text_mb above 0, got {self.max_document_mb}, "
                f"{self.max_text_mb} and {self.train_text_mb}. Leave them out."
            )
        if self.workers < 0:
            raise ValueError(f"workers must be >= 0, got {self.workers}. Use 0 for one on each core.")

    @property
    def limit_bytes(self) -> int:
        return int(self.max_document_mb * 1e6)

    @property
    def unescaped_separator(self) -> str:
        """Returns the separator with the backslash escapes that a shell leaves in it resolved."""
        separator = self.separator.replace("\\r", "\r").replace("\\n", "\n").replace("\\t", "\t")
        # Files are read with \n line ends, whatever they contain.
        return separator.replace("\r\n", "\n").replace("\r", "\n")

    @property
    def for_encoder(self) -> tuple[Any, ...]:
        """Returns the arguments of `Encoder` that follow the tokenizer."""
        # Records are held out by their own split's name, unless the user takes all or has chosen a split of the hub.
        is_local = pathlib.Path(self.source).exists()
        by_names = self.split == "train" or (self.split != "all" and is_local)
        return self.column, self.limit_bytes, self.validation_fraction, self.first_token, by_names

    @property
    def as_json(self) -> dict[str, Any]:
        """Returns the settings that determine the output, as plain JSON, which has no infinity."""
        values = {k: x for k, x in dataclasses.asdict(self).items() if k not in ("out", "workers", "restart")}
        if math.isinf(self.train_text_mb):
            values["train_text_mb"] = "inf"
        if math.isinf(self.max_text_mb):
            values["max_text_mb"] = None
        return values
