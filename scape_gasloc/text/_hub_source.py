"""Streams data sets from the Hugging Face hub, or from a folder with the same layout, without storing them."""

import pathlib
from collections.abc import Iterator
from typing import Any

from scape_gasloc._shell_commands import import_extra
from scape_gasloc.text._columns import BATCH_ROWS, batch_items, require_columns
from scape_gasloc.text._sources import START, Block, Position, to_blocks

PRESETS: dict[str, tuple[str, str, str]] = {
    "openwebtext": ("Skylion007/openwebtext", "", "train"),
    "slimpajama6b": ("DKYoon/SlimPajama-6B", "", "train"),
    "fineweb-10bt": ("HuggingFaceFW/fineweb", "sample-10BT", "train"),
}
"""Name -> repository, subset and split. The column of text is called "text"."""


class HubSource:
    """Streams a split of a hub data set, or of a folder with the same layout, file by file.

    `subset` is "" if there is only one. An empty `revision` means the newest commit, and the commit is recorded.
    """

    def __init__(self, name: str, subset: str, split: str, column: str, revision: str):
        needed_for = f"{name} is no file or folder here, and data sets of the hub"
        datasets = import_extra("datasets", "data", needed_for)
        self.name, self.subset, self.split = name, subset, split
        try:
            hub, is_local = import_extra("huggingface_hub", "data", "data sets"), pathlib.Path(name).is_dir()
            self.revision = "" if is_local else hub.dataset_info(name, revision=revision or None).sha
            options = {"split": split, "revision": self.revision or None, "streaming": True}
            data = datasets.load_dataset(name, subset or None, **options)
        except Exception as error:  # Wrong name, subset or split, no network, no permission: a class each.
            if "scripts are no longer supported" in str(error):
                raise ValueError(
                    f"{name!r} must hold data, but it has a loading script, which is not run. Name a copy with data on the "
                    "hub, or use --revision refs/convert/parquet: the hub's own copy, which has at most 5 GB."
                ) from error
            raise ValueError(
                f"{name!r} is no file or folder here and could not be read from the hub: {type(error).__name__}: {error}. "
                f"Known there: {', '.join(PRESETS)}, and data sets by their own names."
            ) from error
        # A data set that declares no features shows them in its first row.
        features = data.features or next(iter(data.take(1).with_format("arrow").iter(1))).schema
        columns = require_columns(getattr(features, "arrow_schema", features), column, name)
        self._data = data.select_columns(columns).with_format("arrow")
        splits = data.info.splits or {}
        rows = splits[split].num_examples if split in splits else 0
        self.total: int | None = rows or None  # The hub has 0 where it does not know.

    def describe(self) -> dict[str, Any]:
        return {"name": self.name, "subset": self.subset, "split": self.split, "revision": self.revision}

    def blocks(self, position: Position = START) -> Iterator[Block]:
        """Yields the blocks after `position`, which is (file number, rows read from that file, rows read in all)."""
        first_file, skipped_in_file, rows_read = position
        num_files = self._data.num_shards
        for index in range(first_file, num_files):
            shard = self._data.shard(num_shards=num_files, index=index)
            items = batch_items(shard.skip(skipped_in_file).iter(BATCH_ROWS), self.name, rows_read)
            rows_before_file = rows_read - skipped_in_file
            # Each item goes with the position after it, and with the progress in rows.
            with_positions = (
                (item, (index, rows - rows_before_file, rows), rows)
                for rows, item in enumerate(items, rows_read + 1)
            )
            for block in to_blocks(with_positions):
                rows_read = block.read
                yield block
            skipped_in_file = 0
