"""Provides a path-like interface to S3 and Google Cloud Storage through TensorStore, a dependency of Orbax.

A bucket has no folders, renames or locks: writes are atomic, and a folder is a key prefix. Every call is retried through an
outage of up to `PATIENCE_SECS`.
"""

import collections
import dataclasses
import errno
import functools
import json
import os
import re
import sys
import time
from collections.abc import Callable
from typing import Any

SCHEMES = ("s3", "gs")
PATIENCE_SECS = 300.0
MAX_S3_BYTES = 5 * 2**30  # of an object that is written in one request, as TensorStore does

_PAUSE_SECS = 2.0
_STALL_SECS = "20"  # an idle connection is reopened after this time
_TRANSIENT_ERROR = re.compile(r"ABORTED|UNAVAILABLE|DEADLINE_EXCEEDED|RESOURCE_EXHAUSTED|INTERNAL")
_RETRIED = (408, 429, 500, 502, 503, 504)  # the statuses of HTTP that TensorStore takes for an outage
_OTHER_REGION = re.compile(
    r"http_response_code='30[17]'|AuthorizationHeaderMalformed|IllegalLocationConstraint"
)
_unreachable: set[str] = set()  # buckets whose outage has been reported
_other_region: set[str] = set()  # those that are not in AWS_REGION, which is only a client's default


class BucketError(OSError):
    """The service refuses or does not answer. That says nothing about the objects in it."""

    def __str__(self) -> str:
        return str(self.strerror)


def no_patience() -> float:
    """Returns a retry timeout of zero, for periodic work that will run again anyway."""
    return 0.0


@dataclasses.dataclass(frozen=True)
class BucketPath:
    """Represents an object or folder in a bucket, with the applicable methods of `pathlib.Path`.

    Attributes:
      key: the name in the bucket, without a slash at either end.
      patience: returns the retry timeout in seconds, overriding `PATIENCE_SECS`; called after each attempt.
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
        """Returns the object's generation tag, which changes with its content, or "" if it does not exist."""
        if not self.key:
            return ""
        result = self.call_with_retries(
            lambda: self._kvstore().read(self.key, byte_range=slice(0, 0)).result()
        )
        return result.stamp.generation.hex() if result.state == "value" else ""

    def is_file(self) -> bool:
        return bool(self.version())

    def is_dir(self) -> bool:
        return bool(self.names())

    def exists(self) -> bool:
        return self.is_file() or self.is_dir()

    def names(self) -> list[str]:
        """Lists the objects below this folder recursively, by relative name."""
        prefix, found = self._prefix, (name.decode() for name in self.call_with_retries(self._list_keys))
        # Some servers ignore the range. Web consoles make an empty object for a folder, whose name ends in a slash.
        return sorted(x[len(prefix) :] for x in found if x.startswith(prefix) and not x.endswith("/"))

    def _list_keys(self) -> list[bytes]:
        """Lists the keys below this folder. Like TensorStore, it raises ValueError if the service refuses."""
        import tensorstore

        # "0" follows "/" in ASCII, so the range holds all keys that begin with the prefix. An empty end is no limit.
        end = f"{self.key}0" if self.key else ""
        before = _http_counts()
        keys = self._kvstore().list(tensorstore.KvStore.KeyRange(self._prefix, end)).result()
        if self.scheme != "gs":
            return keys
        # If Google refuses a listing, TensorStore returns an empty one. Only its counters of HTTP statuses show the refusal.
        statuses = _http_counts() - before
        for status in statuses:
            if status in (401, 403):
                raise ValueError("PERMISSION_DENIED: listing needs storage.objects.list on the whole bucket")
            if status == 404 and not statuses[200]:  # else another thread has asked for an object
                raise ValueError("NOT_FOUND: the bucket does not exist")
            if status >= 300 and status not in (404, *_RETRIED):
                raise ValueError(f"UNKNOWN: its listing was refused with HTTP status {status}")
        return keys

    def read_bytes(self, start: int | None = None, stop: int | None = None) -> bytes:
        """Returns the object's content, or a byte range within it."""
        result = self.call_with_retries(
            lambda: self._kvstore().read(self.key, byte_range=slice(start, stop)).result()
        )
        if result.state != "value":
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        return result.value

    def read_text(self) -> str:
        return self.read_bytes().decode()

    def write_bytes(self, data: bytes) -> None:
        self._write_or_delete(data)

    def unlink(self, missing_ok: bool = True) -> None:
        """Removes the object. The services do not tell whether there was one."""
        self._write_or_delete(None)

    def _write_or_delete(self, data: bytes | None) -> None:
        def attempt() -> None:
            if self.guard is not None:
                self.guard(self)
            self._kvstore().write(self.key, data).result()

        self.call_with_retries(attempt)

    def remove_all(self) -> None:
        """Removes all objects below this folder."""
        for name in self.names():
            (self / name).unlink()

    def spec(self) -> dict[str, Any]:
        """Returns the TensorStore spec of this folder. Wrap calls on the opened store in `call_with_retries`."""
        _set_timeouts()
        retries = {"max_retries": 1, "initial_delay": "0.2s"}  # `call_with_retries` does the rest
        spec: dict[str, Any] = {"bucket": self.bucket, "path": self._prefix}
        if self.scheme == "gs":
            return {"driver": "gcs", "gcs_request_retries": retries, **spec}
        variables = os.environ
        region = variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION")
        endpoint = variables.get("AWS_ENDPOINT_URL_S3") or variables.get("AWS_ENDPOINT_URL", "")
        if endpoint := endpoint.rstrip("/"):
            spec["endpoint"] = endpoint
        if region and self.bucket not in _other_region:  # else TensorStore looks it up
            spec["aws_region"] = region
        if variables.get("AWS_ACCESS_KEY_ID"):
            spec["aws_credentials"] = {"type": "environment"}
        return {"driver": "s3", "s3_request_retries": retries, **spec}

    def _kvstore(self) -> Any:
        return _open_kvstore(json.dumps(self.spec() | {"path": ""}))

    def call_with_retries[T](self, call: Callable[[], T]) -> T:
        """Runs a TensorStore call, retrying throughout an outage and once after a rejection.

        Raises:
          BucketError: the request is rejected, or the outage lasts too long.
        """
        began, bucket, was_refused = time.monotonic(), f"{self.scheme}://{self.bucket}", False
        while True:
            try:
                result = call()
            except ValueError as error:
                text = str(error)
            else:
                if bucket in _unreachable:
                    _unreachable.discard(bucket)
                    print(f"{bucket} answers again", file=sys.stderr, flush=True)
                return result
            _open_kvstore.cache_clear()  # a store remembers its keys, and that it did not find its region
            code, reason, status = _parse_error(text)
            if not _TRANSIENT_ERROR.fullmatch(code):
                # A rejection is retried at once: without the configured region if that is wrong, and otherwise one time.
                if _OTHER_REGION.search(text) and self.bucket not in _other_region:
                    _other_region.add(self.bucket)
                elif was_refused:
                    # It is raised outside the `except`, since with TensorStore's error as its context, `lost_peer` would
                    # take it for a lost process.
                    raise self._rejection_error(code, reason.rstrip("."), status)
                else:
                    was_refused = True  # the keys may have expired, and been renewed
                continue
            if bucket not in _unreachable:
                _unreachable.add(bucket)
                print(f"{bucket} does not answer, trying again: {reason}", file=sys.stderr, flush=True)
            secs = time.monotonic() - began
            if secs >= (self.patience() if self.patience else PATIENCE_SECS):
                raise BucketError(errno.ETIMEDOUT, f"{bucket} did not answer for {secs:.0f} s ({reason})")
            time.sleep(_PAUSE_SECS)

    def _rejection_error(self, code: str, reason: str, status: str) -> BucketError:
        if code in ("PERMISSION_DENIED", "UNAUTHENTICATED"):
            keys = "GOOGLE_APPLICATION_CREDENTIALS"
            if self.scheme == "s3":
                keys = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            text = f"access to {self} was denied: {reason}. Set {keys} to keys that may read and write there"
            return BucketError(errno.EACCES, text)
        if self.scheme == "s3" and status in ("301", "307", "400"):  # a redirect, or a bad request
            reason += ". AWS_REGION may be wrong, or the keys may have expired"
        return BucketError(errno.EIO, f"{self} cannot be used: {reason}")


def _parse_error(text: str) -> tuple[str, str, str]:
    """Splits TensorStore's "CODE: reason [details=...]" into the code, the reason, and the HTTP status or ""."""
    code, _, reason = text.partition(": ")
    reason = re.sub(r"All \d+ retry attempts failed: | \[\w+=.*", "", reason or code, flags=re.DOTALL)
    found = re.search(r"http_response_code='(\d+)'", text)
    status = found[1] if found else ""
    if status and reason == "Unknown":  # an answer without a body
        reason = f"HTTP status {status}"
    return code, reason, status


@functools.cache
def _open_kvstore(spec: str) -> Any:
    import tensorstore  # commands without buckets or checkpoints save the time

    # The queue is private. Listings that fail to look up the region miscount the shared one, which then admits nothing.
    context = tensorstore.Context({"s3_request_concurrency": {"limit": 32}})
    return tensorstore.KvStore.open(json.loads(spec), context=context).result()


def _http_counts() -> collections.Counter[int]:
    """Counts the HTTP responses that TensorStore has received in this process, by status."""
    import tensorstore

    found = tensorstore.experimental_collect_matching_metrics("/tensorstore/http/response_codes")
    return collections.Counter({int(x["code"]): x["value"] for metric in found for x in metric["values"]})


def _set_timeouts() -> None:
    """Sets TensorStore's HTTP timeouts, which it reads once. Without them it waits forever for a silent server."""
    os.environ.setdefault("TENSORSTORE_CURL_CONNECT_TIMEOUT_SECONDS", _STALL_SECS)
    os.environ.setdefault("TENSORSTORE_CURL_LOW_SPEED_TIME_SECONDS", _STALL_SECS)
    os.environ.setdefault("TENSORSTORE_CURL_LOW_SPEED_LIMIT_BYTES", "1")
