"""Downloads token files, tokenizers and models from a bucket into a local cache."""

import contextlib
import hashlib
import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import on_disk, place, replace_atomically, write_atomically
from scape_gasloc.data.token_file import TOKENS_OFFSET, bytes_of_file

_VERSIONS = ".versions.json"
_PIECE_BYTES = 1 << 25
_PARALLEL_READS = 8
_TOKEN_FILE = re.compile(r"(train|validation)\.(tokens|documents|prompts)")

PREPARED_FOLDER = "prepared"  # in the cache, with the tokens of the texts that runs were given


def default_cache_folder() -> Path:
    """Returns `$XDG_CACHE_HOME/scape-gasloc` where that is set, else `./data`."""
    base = os.environ.get("XDG_CACHE_HOME")
    return Path(base, "scape-gasloc") if base else Path("data")


def is_of_tokenizer(name: str) -> bool:
    return name.endswith((".json", ".jinja")) or name == "merges.txt"


def local_tokens_folder(source: str, cache: str = "") -> str:
    """Returns a local folder for a token source, downloading it first if it is in a bucket."""
    folder = place(source)
    if not isinstance(folder, BucketPath):
        return source
    return str(cached_copy(folder, lambda x: bool(_TOKEN_FILE.fullmatch(x)) or is_of_tokenizer(x), cache))


def cached_copy(folder: BucketPath, is_wanted: Callable[[str], bool], cache: str = "") -> Path:
    """Syncs the wanted top-level files of a bucket folder into the cache, and returns the local folder."""
    digest = hashlib.sha256(str(folder).encode()).hexdigest()[:8]
    name = re.sub(r"[^\w.-]", "_", folder.name)[:40]
    copy = on_disk(cache or default_cache_folder(), "data.cache") / "buckets" / f"{name}-{digest}"
    names = [name for name in folder.names() if "/" not in name and name[0] != "." and is_wanted(name)]
    copy.mkdir(parents=True, exist_ok=True)
    with lock_folder(copy):
        try:
            versions = json.loads((copy / _VERSIONS).read_bytes())
        except OSError, ValueError:
            versions = {}
        for old in copy.iterdir():
            was_removed = old.name in versions and is_wanted(old.name) and old.name not in names
            if was_removed or old.name.endswith(".tmp"):  # The latter is from a download that was killed.
                old.unlink()
        for name in names:
            version = (folder / name).version()
            if versions.get(name) != version or not (copy / name).is_file():
                _download(folder / name, copy / name, version)
                versions[name] = version
                write_atomically(copy / _VERSIONS, json.dumps(versions).encode())
    return copy


@contextlib.contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Holds an exclusive lock on a cache folder, so that processes sharing it download only once."""
    with open(folder / ".lock", "a") as file:
        with contextlib.suppress(ImportError, OSError):  # Windows, or a file system without locks
            import fcntl

            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _download(source: BucketPath, to: Path, version: str) -> None:
    """Downloads a file. A token file comes in parallel pieces, and is refused if it no longer has this `version`
    afterwards.
    """
    if not source.name.endswith(".tokens"):
        write_atomically(to, source.read_bytes())
        return
    # In pieces, since it may be larger than the memory, and a broken connection then costs one piece.
    size = bytes_of_file(source.read_bytes(0, TOKENS_OFFSET), str(source))
    free = shutil.disk_usage(to.parent).free
    if size > free:
        raise ValueError(
            f"{source} has {size:,} bytes, but the disk of {to.parent} has room for {free:,}. Name a folder on a larger "
            "one by --data.cache."
        )
    if size > _PIECE_BYTES:
        print(f"downloading {source} ({size / 1e9:.2f} GB) to {to.parent}", file=sys.stderr, flush=True)
    starts = range(0, size, _PIECE_BYTES)
    with replace_atomically(to) as file, ThreadPoolExecutor(_PARALLEL_READS) as pool:
        file.writelines(pool.map(source.read_bytes, starts, [*starts[1:], size], buffersize=_PARALLEL_READS))
        if source.version() != version:
            raise ValueError(f"{source} was replaced while it was downloaded. Start again.")
