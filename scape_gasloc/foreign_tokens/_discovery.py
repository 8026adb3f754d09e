"""Decides whether a source means another trainer's token files, which ones, and which of them are for validation.

Their folders also hold the script that made them, a readme, and often the text. Folders of text hold a stray .bin as well.
"""

import dataclasses
import fnmatch
import os
import pathlib
import re
from collections.abc import Iterable, Sequence

from _scape_common.messages import list_names
from scape_gasloc._shell_commands import quote_path
from scape_gasloc.data.corpus import Split
from scape_gasloc.foreign_tokens.files import (
    BIN,
    IDX,
    SUFFIXES,
    TEXT,
    BinFile,
    has_tokens,
    open_bin,
    other_format,
)
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.text import _discovery, _splits

_TRAIN, _VALIDATION = {"train"}, {"val", "valid", "validation"}
# These are also just words, so they count only beside a split that is named train.
_HELD_OUT = {"test", "dev", "eval"}
_PARTS = _TRAIN | _VALIDATION | _HELD_OUT
_FEW_SCRIPTS = 5  # So few are no corpus.
_OTHER_ARRAYS = re.compile(r"\.(bin|idx|ds|np[yz]|pt|pkl|h5)(\.\w+)?\Z", re.IGNORECASE)


@dataclasses.dataclass(frozen=True)
class BinSelection:
    """Lists a source's token files by split. It is empty for a text source, and may have no validation files."""

    folder: pathlib.Path
    parts: dict[Split, dict[str, BinFile]] = dataclasses.field(default_factory=dict)
    remarks: tuple[str, ...] = ()
    """Sentences about what was passed over."""


def _pattern(name: str) -> str:
    return quote_path("*" + pathlib.PurePath(name).suffix)


def shard_stem(name: str) -> str:
    """Strips the digits from a file name, leaving what all shards of a data set have in common."""
    return re.sub(r"\d+", "", name)


def select_bins(path: pathlib.Path, settings: Settings) -> BinSelection:
    """Opens the token files that a folder, file, prefix or pattern means. Raises ValueError for broken ones."""
    if not path.is_dir():
        return _select_by_path_or_prefix(path, settings)
    names = _discovery.all_names(path)
    if not settings.files:
        return _select_in_folder(path, names, settings)
    names = _discovery.filter_by_glob(names, settings.files)
    bins = [name for name in _bin_names(path, names) if other_format(path / name) != TEXT]
    # Among other files, a .bin may be a stray one.
    if not all(name.endswith((*SUFFIXES, IDX)) for name in names):
        bins = [name for name in bins if _looks_like_tokens(path, name)]
    return _open_token_files(path, bins, settings) if bins else BinSelection(path)


def _bin_names(folder: pathlib.Path, names: Iterable[str]) -> list[str]:
    """Returns the files of token ids among `names`, in natural order: shard 2 comes before shard 10.

    An index X.idx stands for X.bin. For Megatron's that holds even if the .bin is missing, so that opening it reports that.
    """
    bins = set()
    for name in names:
        if name.endswith(SUFFIXES):
            bins.add(name)
        elif name.endswith(IDX):
            bin_name = name.removesuffix(IDX) + BIN
            if (folder / bin_name).is_file() or has_tokens(folder / bin_name):
                bins.add(bin_name)
    # The numbers in a name are padded, so that they sort by value.
    return sorted(bins, key=lambda name: (re.sub(r"\d+", lambda number: number[0].zfill(20), name), name))


def _split_word(name: str) -> str:
    """Returns the last word of a path that names a data split, or ""."""
    return next((word for word in reversed(re.findall("[a-z]+", name.lower())) if word in _PARTS), "")


def _looks_like_tokens(folder: pathlib.Path, name: str) -> bool:
    """Returns whether a file's header, index or name shows that it holds tokens."""
    path = folder / name
    return has_tokens(path) or (_split_word(name) in _TRAIN | _VALIDATION and not other_format(path))


def _select_by_path_or_prefix(path: pathlib.Path, settings: Settings) -> BinSelection:
    """Selects the token files that a file, prefix or pattern names. Training files bring their validation files along."""
    folder, is_file = path.parent, path.is_file()
    if is_file and (path.suffix not in (*SUFFIXES, IDX) or other_format(path) == TEXT):
        return BinSelection(folder)
    try:
        siblings = _bin_names(folder, (name for name in os.listdir(folder) if not (folder / name).is_dir()))
    except OSError:
        return BinSelection(folder)
    if is_file:
        bin_name = path.stem + BIN if path.suffix == IDX else path.name
        chosen = [name for name in siblings if name == bin_name]
    else:
        # In this order, the path may be a name without .bin or a prefix, as Megatron takes them, or a pattern like llm.c's.
        chosen = [name for name in siblings if name == path.name + BIN]
        chosen = chosen or [x for x in siblings if x.startswith(f"{path.name}_") and has_tokens(folder / x)]
        chosen = chosen or [x for x in siblings if fnmatch.fnmatchcase(x, path.name)]
    if not chosen:
        return BinSelection(folder)

    def data_stem(name: str) -> str:
        """Returns what the names of a data set's shards have in common, whatever their split."""
        return shard_stem(name.lower()).replace(_split_word(name), "")

    if all(_split_word(name) in _TRAIN for name in chosen):
        stems = {*map(data_stem, chosen)}
        chosen += [name for name in siblings if _split_word(name) in _VALIDATION and data_stem(name) in stems]
    return _open_token_files(folder, chosen, settings)


def _select_in_folder(folder: pathlib.Path, names: list[str], settings: Settings) -> BinSelection:
    """Returns a folder's token files, or an empty selection for its text. A folder that has both is refused."""
    bins = _bin_names(folder, names)
    text = _discovery.select_files(folder, names, settings.column, settings.encoding)
    has_many_texts = len(text) > _FEW_SCRIPTS
    corpus = [name for name in text if has_many_texts or not _discovery.is_auxiliary(name)]
    certain_bins = [name for name in bins if _looks_like_tokens(folder, name)]
    if corpus and certain_bins:
        raise ValueError(
            f"{folder} has both token files ({list_names(certain_bins)}) and text ({list_names(corpus)}). Choose by --files "
            f"{_pattern(certain_bins[0])} or --files {_pattern(corpus[0])}."
        )
    if corpus:
        return BinSelection(folder)
    if bins:
        return _open_likely_bins(folder, bins, certain_bins, settings)
    # Scripts beside arrays that cannot be read are hardly what the user means.
    arrays = [name for name in names if _OTHER_ARRAYS.search(name)]
    if text and arrays:
        raise ValueError(
            f"{folder} has no text but {list_names(text)}, and {list_names(arrays)} cannot be read. Token files must be "
            "whole, unpacked and end in .bin, .npy or .ds. To prepare that text, choose it by --files."
        )
    return BinSelection(folder)


def _open_likely_bins(
    folder: pathlib.Path, bins: list[str], certain: list[str], settings: Settings
) -> BinSelection:
    """Opens those of a folder's `bins` that probably hold tokens, as the `certain` ones do, and remarks on the rest."""
    readable = [name for name in bins if not other_format(folder / name)]
    if certain:  # Beside these, others count only if they are named for a split.
        chosen = [x for x in bins if x in certain or (x in readable and _split_word(x))]
    else:  # If none is readable, opening them says why.
        chosen = readable or bins
    _check_one_set(folder, chosen)
    choice = _open_token_files(folder, chosen, settings)
    if unread := [x for x in bins if x not in chosen]:
        return dataclasses.replace(choice, remarks=(*choice.remarks, f"Not read: {list_names(unread)}."))
    return choice


def _check_one_set(folder: pathlib.Path, names: Sequence[str]) -> None:
    """Raises ValueError for files in several folders, which may have a tokenizer each."""
    # Folders that differ only in numbers, or that are named for a split, belong to one set.
    sets = {}  # with one file of each
    for name in names:
        parents = name.split("/")[:-1]
        sets[tuple(shard_stem(x) for x in parents if x.lower() not in _PARTS)] = name
    if len(sets) > 1:
        raise ValueError(
            f"{folder} has token files in several folders: {list_names(sets.values())}. Name one of those folders, or add "
            f"--files {_pattern(names[0])} to join all, if they have the same tokenizer."
        )


def _open_token_files(folder: pathlib.Path, names: Sequence[str], settings: Settings) -> BinSelection:
    """Opens the files and assigns them to splits. Raises ValueError for mixed formats, or a flag that is for text."""
    # A file without a header may be too short to show the type of its ids, so the largest decides.
    paths = sorted((folder / name for name in names), key=lambda x: -x.stat().st_size if x.is_file() else 0)
    largest = open_bin(paths[0])
    files = {}
    for name in names:
        files[name] = largest if folder / name == paths[0] else open_bin(folder / name, largest.ids.dtype)
    if other := next((file for file in files.values() if file.kind != largest.kind), None):
        raise ValueError(
            f"the token files must have one format, got {largest.kind}'s in {largest.path} and {other.kind}'s in "
            f"{other.path}. If an .idx is missing, copy it too. Otherwise choose some of them by --files."
        )
    for_text = {
        "--separator": settings.separator,
        "--encoding": settings.encoding,
        "--column": settings.column != "text",
        f"--tokenizer {settings.tokenizer}": settings.tokenizer.startswith("train:"),
    }
    if flag := next((flag for flag, is_set in for_text.items() if is_set), None):
        raise ValueError(
            f"{flag} is for text, but {folder} has token ids in {list_names(names)}. Leave it out to convert them."
        )
    return _assign_splits(folder, files)


def _assign_splits(folder: pathlib.Path, files: dict[str, BinFile]) -> BinSelection:
    """Assigns files to the splits by their names. Test files serve for validation only if nothing else does."""

    def with_split_word(words: set[str]) -> list[str]:
        return [name for name in files if _split_word(name) in words]

    if with_split_word(_TRAIN):  # Only then do words such as test count anywhere in a name.
        held_out = with_split_word(_HELD_OUT)
    else:
        split_of = _splits.infer_splits(list(files), is_records=lambda _: True, is_code=lambda _: False)
        held_out = [name for name in files if split_of[name] in ("dev", "test")]
    non_test = [name for name in held_out if _split_word(name) != "test"]
    validation = with_split_word(_VALIDATION) or non_test or held_out
    train = [name for name in files if name not in validation and name not in held_out]
    if not train:  # Held-out files are all there is, so they are trained on.
        train, validation = validation, []
    parts: dict[Split, dict[str, BinFile]] = {
        "train": {name: files[name] for name in train},
        "validation": {name: files[name] for name in validation},
    }
    if unread := [name for name in held_out if name not in validation]:
        remark = f"Not read, since it is neither for training nor for validation: {list_names(unread)}."
        return BinSelection(folder, parts, (remark,))
    return BinSelection(folder, parts)
