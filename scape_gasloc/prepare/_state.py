"""Stores the progress of a data preparation every few seconds, so that it can be resumed."""

import dataclasses
import json
import pathlib

from scape_gasloc.data.corpus import SPLITS
from scape_gasloc.prepare._documents import Notes
from scape_gasloc.prepare._encoder import Encoded
from scape_gasloc.prepare._output_folder import write_json
from scape_gasloc.text import _sources
from scape_gasloc.text._sources import Block

_FORMAT = 3


@dataclasses.dataclass
class State:
    """Holds everything needed to resume a data preparation."""

    position: _sources.Position = _sources.START
    read: int = 0
    tokens: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))
    documents: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))
    text_bytes: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))
    notes: Notes = dataclasses.field(default_factory=Notes)
    written: bool = False
    """Whether all files are complete and only have to be moved."""
    prompts: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))
    """The number of runs of tokens that the loss leaves out."""
    prompt_tokens: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))
    lost_bytes: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))

    @classmethod
    def load(cls, path: pathlib.Path) -> State:
        if not path.exists():
            return cls()
        saved = json.loads(path.read_bytes())
        # In another format the position counts something else, so the work begins again.
        if saved.pop("format", None) != _FORMAT:
            return cls(written=saved["written"])
        return cls(**saved | {"notes": Notes(**saved["notes"]), "position": tuple(saved["position"])})

    def save(self, path: pathlib.Path) -> None:
        write_json(path, {"format": _FORMAT} | dataclasses.asdict(self))

    def add(self, block: Block, encoded: Encoded) -> None:
        self.position, self.read = block.after, block.read
        self.notes.merge(encoded.notes)
        for split, part in encoded.parts.items():
            self.tokens[split] += part.tokens
            self.documents[split] += len(part.lengths)
            self.text_bytes[split] += part.text_bytes
            self.prompts[split] += len(part.prompts)
            self.prompt_tokens[split] += int((part.prompts[:, 1] - part.prompts[:, 0]).sum())
            self.lost_bytes[split] += part.lost_bytes
