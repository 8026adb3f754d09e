"""A service or a disk that says no is not taken for one that has nothing, and an outage ends."""

import collections
import errno
import hashlib
import json
import os
import re

import pytest

from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.data.tokenizer import ByteTokenizer
from tests.helpers import long
from tests.services import printed_with

BUCKETS = (
    "from scape_gasloc import _buckets\nfrom scape_gasloc._files import place\n_buckets._PAUSE_SECS = 0.01\n"
)
LISTING = "<ListBucketResult><IsTruncated>false</IsTruncated><Contents><Key>run/a</Key></Contents></ListBucketResult>"


def s3_error(status, code, **headers):
    return status, f"<Error><Code>{code}</Code><Message>No.</Message></Error>", headers


def s3_answer(request):
    """Of a bucket with the object run/a."""
    return (200, LISTING, {}) if "list-type" in request.path else (404, "", {})


def assert_lines(lines, *patterns):
    for line, pattern in zip(lines, patterns, strict=True):
        assert re.search(pattern, line), lines


def test_a_listing_that_google_refuses_is_no_empty_folder(tmp_path):
    """The name of a bucket says with which statuses it answers, in turn. A listing has two pages."""
    asked = collections.Counter()

    def answer(request):
        bucket = request.path.split("/")[4]
        statuses = bucket.split("-")
        status = int(statuses[asked[bucket] % len(statuses)])
        asked[bucket] += 1
        if status != 200 or len(statuses) == 1:
            return status, json.dumps({} if status == 200 else {"error": {"code": status}}), {}
        if "pageToken" in request.path:
            return 200, json.dumps({"items": [{"name": "run/b"}]}), {}
        return 200, json.dumps({"items": [{"name": "run/a"}], "nextPageToken": "b"}), {}

    denied = r"error: access to gs://.* was denied: .*storage\.objects\.list"
    expected = {
        "200": r"^\[\]$",
        "401": denied,
        "403": denied,
        "200-403": denied,
        "404": "error: .* does not exist",
        "400": "error: .* HTTP status 400",
        "401-200-200": r"\['a', 'b'\]",
        "503-200-200": r"\['a', 'b'\]",
    }
    program = f"for name in {[*expected]}: tell(place(f'gs://{{name}}/run').names)"
    assert_lines(printed_with(answer, BUCKETS + program, tmp_path), *expected.values())


@pytest.mark.parametrize("region", [None, "us-east-1"])
def test_an_outage_of_s3_ends(region, tmp_path):
    """Without a region, a few failed listings made TensorStore send nothing more."""
    away = iter([s3_error(503, "ServiceUnavailable")] * 8)
    program = BUCKETS + "tell(place('s3://lab/run').names)"
    lines = printed_with(lambda x: next(away, None) or s3_answer(x), program, tmp_path, AWS_REGION=region)
    assert lines == ["['a']"]


def test_a_bucket_in_another_region_is_found_and_renewed_keys_are_read(tmp_path):
    home, expired = {"x-amz-bucket-region": "eu-north-1"}, iter([s3_error(400, "ExpiredToken")])

    def answer(request):
        bucket = re.split(r"[/?]", request.path)[1]
        if bucket in ("renewed", "expired"):
            return next(expired, s3_answer(request)) if bucket == "renewed" else s3_error(400, "ExpiredToken")
        if "/eu-north-1/s3/" in request.headers.get("authorization", ""):
            return s3_answer(request)
        error = (400, "AuthorizationHeaderMalformed") if bucket == "signed" else (301, "PermanentRedirect")
        return s3_error(*error, **({} if bucket == "lost" else home))

    calls = {
        "place('s3://moved/run').names": r"\['a'\]",
        "place('s3://moved-too/run/b').is_file": "False",  # HEAD, whose errors have no body
        "place('s3://signed/run').names": r"\['a'\]",
        "place('s3://lost/run').names": "error: .*PermanentRedirect.*AWS_REGION",
        "place('s3://renewed/run').names": r"\['a'\]",
        "place('s3://expired/run/b').is_file": "error: .*HTTP status 400.*expired",
    }
    program = BUCKETS + "\n".join(f"tell({call})" for call in calls)
    assert_lines(printed_with(answer, program, tmp_path), *calls.values())


def test_a_folder_that_may_not_be_read_is_not_without_checkpoints(tmp_path, monkeypatch):
    def refuse(path):  # root may read everything
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    assert finished_steps(tmp_path) == []
    (tmp_path / "checkpoints" / "40").mkdir(parents=True)
    with monkeypatch.context() as patch, pytest.raises(PermissionError):
        patch.setattr(os, "listdir", refuse)
        patch.setattr(os, "scandir", refuse)
        finished_steps(tmp_path)


@long
def test_settings_that_the_hub_refuses_are_not_missing(tmp_path):
    """Each model is named after the file that is refused. Later the hub refuses everything."""
    ByteTokenizer().save(tmp_path / "files")
    files = {path.name: json.dumps(json.loads(path.read_bytes())) for path in tmp_path.glob("files/*")}

    def answer(request):
        model, name = request.path.split("/")[2], request.path.rpartition("/")[2]
        commit = {"x-repo-commit": "1" * 40}
        if model == f"no-{name}-x" or (tmp_path / "closed").exists():
            return 403, "", {}
        if request.path.startswith("/api/"):
            tree = [{"type": "file", "path": x, "size": len(files[x]), "oid": "0"} for x in files]
            return 200, json.dumps(tree if "/tree/" in request.path else {"id": "a", "sha": "1" * 40}), {}
        if name not in files:  # A mirror need not say why.
            return 404, "", {} if model == "mirrored" else commit | {"x-error-code": "EntryNotFound"}
        return 200, files[name], commit | {"etag": f'"{hashlib.sha1(files[name].encode()).hexdigest()}"'}

    program = """
import huggingface_hub
from scape_gasloc.data import _hub
from scape_gasloc.data.tokenizer import get_tokenizer

def load(*models):
    for model in models:
        tell(lambda: get_tokenizer(f"some/{model}").end_of_text)

load("whole", "mirrored", "no-tokenizer_config.json-x", "no-chat_template.jinja-x")
tell(lambda: _hub.fetch("some/fetched", weights=False).name)
open("closed", "w").close()
load("whole", "fetched")
tell(lambda: _hub.fetch("some/whole", weights=False))
huggingface_hub.constants.HF_HUB_OFFLINE = True
load("mirrored", "no-chat_template.jinja-x")
"""
    assert_lines(
        printed_with(answer, program, tmp_path),
        "^256$",
        "^256$",
        "error: the file tokenizer_config.json .* HTTP status 403",
        "error: the file chat_template.jinja .* HTTP status 403",
        "^1{40}$",
        "^256$",  # The cache knows which files these two lack.
        "^256$",
        "error: the hub does not answer .* has no config.json",
        "^256$",
        "error: the file tokenizer.json",  # What was refused left no half of a tokenizer.
    )
