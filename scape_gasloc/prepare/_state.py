"""Stores the progress of a data preparation every few seconds, so that it can be resumed."""

from __future__ import annotations

import dataclasses
import json
import pathlib

from scape_gasloc.data.corpus import SPLITS
from scape_gasloc.prepare._documents import Notes
from scape_gasloc.prepare._encoder import Encoded
from scape_gasloc.prepare._output_folder import write_json
from scape_gasloc.text import _sources
from scape_gasloc.text._sources import Block, Source

_POSITIONS = 2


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
    positions: int = _POSITIONS
    """The unit of `position`: 1 for bytes of the stored file, as in earlier versions, 2 for bytes of its text in UTF-8."""
    prompts: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))
    """The number of runs of tokens that the loss leaves out."""
    prompt_tokens: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))
    lost_bytes: dict[str, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(SPLITS, 0))

    @classmethod
    def load(cls, path: pathlib.Path) -> State:
        if not path.exists():
            return cls()
        saved = json.loads(path.read_bytes())
        saved |= {"notes": Notes(**saved["notes"]), "position": tuple(saved["position"])}
        return cls(**{"positions": 1} | saved)

    def save(self, path: pathlib.Path) -> None:
        write_json(path, dataclasses.asdict(self))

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

    def converted(self, source: Source) -> State:
        """Converts the state of an earlier version. If that version misread the files, it returns a new state."""
        if self.positions == _POSITIONS:
            return self
        position = (
            source.migrate_position(self.position) if isinstance(source, _sources.Files) else self.position
        )
        if position is None:
            return State()
        return dataclasses.replace(self, position=position, positions=_POSITIONS)
