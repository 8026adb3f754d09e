"""Resolves local and bucket paths, and writes files atomically."""

import contextlib
import os
import pathlib
import re
import secrets
from collections.abc import Iterator
from typing import BinaryIO

from scape_gasloc._buckets import SCHEMES, BucketPath

Place = pathlib.Path | BucketPath
"""A file or folder, on a disk or in a bucket."""

ABOUT = "about"
"""The key in a run's config.json that holds its provenance rather than settings."""

# `pathlib.Path` makes one slash of two, so the schemes that people are likely to type count with one, too.
_URL = re.compile(
    r"(?:([a-z][a-z0-9+.-]*)://|(s3[an]?|gc?s|az|abfss?|r2|oss|hf|hdfs|https?|s?ftp|file):(?:/|$))(.*)",
    re.DOTALL | re.IGNORECASE,
)


def place(path: str | os.PathLike[str] | BucketPath) -> Place:
    """Parses a path: s3://BUCKET/NAME and gs://BUCKET/NAME give a `BucketPath`, anything else a local one.

    Raises:
      ValueError: it is the address of another service, or names no bucket.
    """
    if isinstance(path, BucketPath):
        return path
    text = os.fspath(path)
    url = _URL.fullmatch(text)
    if url is None:
        return pathlib.Path(os.path.expanduser(text))
    scheme = (url[1] or url[2]).lower()  # The pattern has a group for "://", and one for ":/".
    names = [name for name in url[3].split("/") if name not in ("", ".")]
    if scheme not in SCHEMES:
        raise ValueError(
            f"{scheme}://{url[3]} cannot be used: only folders on a disk and buckets at s3:// and gs:// can. For another "
            "service that speaks S3, write s3://BUCKET/NAME and set AWS_ENDPOINT_URL."
        )
    if not names or ".." in names:
        raise ValueError(
            f"{scheme}://{url[3]} is no folder in a bucket. Write {scheme}://BUCKET/NAME, without '..'."
        )
    return BucketPath(scheme, names[0], "/".join(names[1:]))


def on_disk(path: str | os.PathLike[str], what: str) -> pathlib.Path:
    """Parses a path that must be local. `what` names it in the error."""
    parsed = place(path)
    if isinstance(parsed, BucketPath):
        raise ValueError(
            f"{what} cannot be in a bucket, got {parsed}. Name a path on this machine, and copy from or to the bucket with "
            "`aws s3 sync` or `gcloud storage rsync`."
        )
    return parsed


def names_below(folder: Place) -> list[str]:
    """Lists the files below a folder recursively, as sorted relative names."""
    if isinstance(folder, BucketPath):
        return folder.names()
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


def write_atomically(path: Place, data: bytes) -> None:
    """Writes a file atomically."""
    if isinstance(path, BucketPath):
        path.write_bytes(data)
        return
    with replace_atomically(path) as file:
        file.write(data)


@contextlib.contextmanager
def replace_atomically(path: pathlib.Path) -> Iterator[BinaryIO]:
    """Opens a file that takes the name `path` when the block ends well, and vanishes when it raises.

    Each writer has a temporary file of its own, so several processes may write the same path: the last one wins.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}-{secrets.token_hex(4)}.tmp")
    try:
        with open(temporary, "xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if os.name == "posix":  # the rename is on disk only once the folder is; Windows cannot open folders
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
