"""Objects in buckets of S3 and Google Cloud Storage, as paths. TensorStore, which Orbax brings, speaks to the services.

A bucket has no folders, renames or locks: an object is there whole or not at all, and a folder is the start of names. Every
call outlasts a service that is away for `PATIENCE_SECS`.
"""

from __future__ import annotations

import dataclasses
import errno
import functools
import json
import os
import re
import sys
import time
from collections.abc import Callable
from typing import Any, TypeVar

SCHEMES = ("s3", "gs")
PATIENCE_SECS = 300.0
MAX_S3_BYTES = 5 * 2**30  # of an object that is written in one request, as TensorStore does

_PAUSE_SECS = 2.0
_STALL_SECS = "20"  # after which a connection that carries nothing is given up, and made anew
_AWAY = re.compile(r"ABORTED|UNAVAILABLE|DEADLINE_EXCEEDED|RESOURCE_EXHAUSTED|INTERNAL")
_away: set[str] = set()  # the buckets of which the user knows that they do not answer

T = TypeVar("T")


class BucketError(OSError):
    """The service refuses or does not answer. That says nothing about the objects in it."""

    def __str__(self) -> str:
        return str(self.strerror)


def no_patience() -> float:
    """For work that is repeated anyway."""
    return 0.0


@dataclasses.dataclass(frozen=True)
class BucketPath:
    """An object or a folder in a bucket, with those methods of `pathlib.Path` that make sense there.

    Attributes:
      key: the name in the bucket, without a slash at either end.
      patience: returns the seconds to wait for a service that is away, in place of `PATIENCE_SECS`; asked after each try.
      guard: is called with this path before each try to change an object, and forbids that by raising OSError.
    """

    scheme: str
    bucket: str
    key: str = ""
    patience: Callable[[], float] | None = dataclasses.field(default=None, compare=False, repr=False)
    guard: Callable[[BucketPath], None] | None = dataclasses.field(default=None, compare=False, repr=False)

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket}/{self.key}".rstrip("/")

    def __truediv__(self, name: str) -> BucketPath:
        return dataclasses.replace(self, key=f"{self._prefix}{name}")

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2] or self.bucket

    @property
    def parent(self) -> BucketPath:
        return dataclasses.replace(self, key=self.key.rpartition("/")[0])

    @property
    def _prefix(self) -> str:
        return f"{self.key}/" if self.key else ""

    def absolute(self) -> BucketPath:
        return self

    def version(self) -> str:
        """A text that changes with the content of the object; empty if there is none."""
        if not self.key:
            return ""
        found = self.tried(lambda: self._store().read(self.key, byte_range=slice(0, 0)).result())
        return found.stamp.generation.hex() if found.state == "value" else ""

    def is_file(self) -> bool:
        return bool(self.version())

    def is_dir(self) -> bool:
        return bool(self.names())

    def exists(self) -> bool:
        return self.is_file() or self.is_dir()

    def names(self) -> list[str]:
        """The objects below this folder at any depth, by their names from here."""
        import tensorstore

        prefix = self._prefix
        # "0" comes after "/".
        below = tensorstore.KvStore.KeyRange(prefix, f"{self.key}0" if self.key else "")
        found = (name.decode() for name in self.tried(lambda: self._store().list(below).result()))
        # Some servers ignore the range. Web consoles make an empty object for a folder, whose name ends in a slash.
        return sorted(
            name[len(prefix) :] for name in found if name.startswith(prefix) and not name.endswith("/")
        )

    def read_bytes(self, start: int | None = None, stop: int | None = None) -> bytes:
        """The content, or a range that lies inside it."""
        found = self.tried(lambda: self._store().read(self.key, byte_range=slice(start, stop)).result())
        if found.state != "value":
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        return found.value

    def read_text(self) -> str:
        return self.read_bytes().decode()

    def write_bytes(self, data: bytes) -> None:
        self._change(data)

    def unlink(self, missing_ok: bool = True) -> None:
        """Removes the object. The services do not tell whether there was one."""
        self._change(None)

    def _change(self, data: bytes | None) -> None:
        def once() -> None:
            if self.guard is not None:
                self.guard(self)
            self._store().write(self.key, data).result()

        self.tried(once)

    def remove_all(self) -> None:
        """Removes all objects below this folder."""
        for name in self.names():
            (self / name).unlink()

    def spec(self) -> dict[str, Any]:
        """This folder for TensorStore. Calls on what it opens belong inside `tried`."""
        _set_timeouts()
        retries = {"max_retries": 1, "initial_delay": "0.2s"}  # `tried` does the rest, and tells the user
        spec: dict[str, Any] = {"bucket": self.bucket, "path": self._prefix}
        if self.scheme == "gs":
            return {"driver": "gcs", "gcs_request_retries": retries, **spec}
        variables = os.environ
        options = {
            "endpoint": (
                variables.get("AWS_ENDPOINT_URL_S3") or variables.get("AWS_ENDPOINT_URL", "")
            ).rstrip("/"),
            "aws_region": variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION"),
            "aws_credentials": variables.get("AWS_ACCESS_KEY_ID") and {"type": "environment"},
        }
        spec |= {name: value for name, value in options.items() if value}
        return {"driver": "s3", "s3_request_retries": retries, **spec}

    def _store(self) -> Any:
        return _opened(json.dumps(self.spec() | {"path": ""}))

    def tried(self, call: Callable[[], T]) -> T:
        """The result of a call of TensorStore, which is repeated while the service is away.

        Raises:
          BucketError: it refuses, or stays away.
        """
        began, bucket = time.monotonic(), f"{self.scheme}://{self.bucket}"
        while True:
            try:
                result = call()
            except ValueError as error:  # TensorStore's errors begin with a code
                code, _, reason = str(error).partition(": ")
            else:
                if bucket in _away:
                    _away.discard(bucket)
                    _tell(f"{bucket} answers again")
                return result
            _opened.cache_clear()  # a store remembers its keys, and that it did not find its region
            # Raised out here: with TensorStore's error as its context it would look like a lost process.
            reason = re.sub(r"All \d+ retry attempts failed: | \[\w+=.*", "", reason or code, flags=re.DOTALL)
            if not _AWAY.fullmatch(code):
                raise self._refusal(code, reason.rstrip("."))
            if bucket not in _away:
                _away.add(bucket)
                _tell(f"{bucket} does not answer, trying again: {reason}")
            secs = time.monotonic() - began
            if secs >= (self.patience() if self.patience else PATIENCE_SECS):
                raise BucketError(errno.ETIMEDOUT, f"{bucket} did not answer for {secs:.0f} s ({reason})")
            time.sleep(_PAUSE_SECS)

    def _refusal(self, code: str, reason: str) -> BucketError:
        if code in ("PERMISSION_DENIED", "UNAUTHENTICATED"):
            keys = (
                "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
                if self.scheme == "s3"
                else "GOOGLE_APPLICATION_CREDENTIALS"
            )
            text = f"access to {self} was denied: {reason}. Set {keys} to keys that may read and write there"
            return BucketError(errno.EACCES, text)
        return BucketError(errno.EIO, f"{self} cannot be used: {reason}")


@functools.cache
def _opened(spec: str) -> Any:
    import tensorstore  # commands without buckets or checkpoints save the time

    return tensorstore.KvStore.open(json.loads(spec)).result()


def _set_timeouts() -> None:
    """TensorStore reads these once, and without them waits for ever for a service that is silent."""
    os.environ.setdefault("TENSORSTORE_CURL_CONNECT_TIMEOUT_SECONDS", _STALL_SECS)
    os.environ.setdefault("TENSORSTORE_CURL_LOW_SPEED_TIME_SECONDS", _STALL_SECS)
    os.environ.setdefault("TENSORSTORE_CURL_LOW_SPEED_LIMIT_BYTES", "1")


def _tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
