"""The share of communication that a run reports, and the flags that it names."""

import re

import pytest

from scape_gasloc._units import communication_share
from scape_gasloc.commands import pretrain
from scape_gasloc.train import _memory
from scape_gasloc.train._communication_share import CommunicationShare
from scape_gasloc.train._link_probe import Link

NARROW, DISTANT = Link((0, 1e5), (0.01, 0.11)), Link((0, 1e8), (0.5, 0.6))
ROUNDS = "--outer.name diloco --mesh.worker 2 --mesh.data 1"


def config_of(flags):
    return pretrain.parse(f"--config demo --mesh.data 2 --optimizer.name adamw {flags}".split())[0]


def test_the_share_is_measured_in_timed_rounds_and_else_estimated():
    share = CommunicationShare(config_of(""), NARROW)
    assert [*share.metrics({}, 2, 2.0, [5e4, 1e6]).values()] == [pytest.approx((0.06 + 1.01) / 2), True]
    timed = {"local_secs": [3, 2], "exchange_secs": [1, 2]}
    assert [*share.metrics(timed, 10, 4.0, [1e6]).values()] == [3 / 8, False]
    assert not CommunicationShare(config_of(ROUNDS), None).metrics(timed, 10, 4.0, [1e6])


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("flags", "link", "more", "advised"),
    [
        ("", NARROW, {}, "--optimizer.bits 2"),
        (
            "--optimizer.payload_dtype bfloat16",
            NARROW,
            {},
            "--optimizer.bits 2 --optimizer.payload_dtype auto",
        ),
        ("--optimizer.bits 2 --mesh.fsdp 2", NARROW, {"wire_bytes": 3e5}, "--optimizer.bits 1"),
        ("--optimizer.bits 2", NARROW, {"wire_bytes": 3e5}, "--optimizer.overlap True"),
        ("--optimizer.name onebit", NARROW, {}, "--optimizer.density 0.25"),
        ("", DISTANT, {}, "--data.global_batch 16 --data.accumulate 2"),
        (ROUNDS, NARROW, {}, "--outer.payload_dtype int4"),
        (f"{ROUNDS} --outer.payload_dtype int4", NARROW, {}, "--outer.local_steps 20"),
        (ROUNDS, NARROW, {"local_secs": [1, 5], "exchange_secs": [4.1, 0.1]}, "--outer.adapt True"),
    ],
)
def test_a_lasting_share_gets_one_line_with_valid_flags(flags, link, more, advised, monkeypatch):
    monkeypatch.setattr("jax.local_device_count", lambda: 1)
    share, record = (
        CommunicationShare(config_of(flags), link),
        {"step": 9, "wire_bytes": 4e6, "communication_estimated": True},
    )
    lines = [share.advice(record | more | {"communication_share": x}) for x in (0.9, 0.1, 0.6, 0.6, 0.6)]
    assert list(map(bool, lines)) == [False, False, False, True, False]
    assert " ".join(re.findall(r"--\S+ \S+", lines[3])) == advised
    assert config_of(f"{flags} {advised}") != config_of(flags)


def test_overlap_is_not_advised_if_it_would_not_fit(monkeypatch):
    config = config_of("--optimizer.bits 2")
    monkeypatch.setattr("jax.local_device_count", lambda: 1)
    monkeypatch.setattr(_memory, "available_bytes", lambda: _memory._needed_bytes(config))
    share = CommunicationShare(config, NARROW)
    record = {"step": 9, "wire_bytes": 3e5, "communication_estimated": True, "communication_share": 0.6}
    assert not share.advice(record) and "--optimizer.bits 1" in share.advice(record)


@pytest.mark.parametrize(
    ("backend", "secs", "record", "shown"),
    [
        ("cpu", 0.4, {"passes_secs": 0.2}, "25% (estimated, link busy 75%)"),
        ("cpu", 0.4, {"passes_secs": 0.35}, "0% (estimated, link busy 75%)"),
        ("cpu", 0.6, {"passes_secs": 0.2, "step": 5}, "50% (estimated, link busy 50%)"),  # in the warm-up
        ("cpu", 0.6, {}, "50% (estimated, link busy 50%)"),  # nothing runs beside the exchange
        ("gpu", 0.6, {}, "0% (estimated, link busy 50%)"),
        ("gpu", 0.3, {"flops_utilisation": 0.1}, "75% (estimated, link busy 100%)"),
        ("gpu", 0.3, {}, "100% (estimated)"),
    ],
)
def test_overlap_shows_the_time_that_is_lost(backend, secs, record, shown, monkeypatch):
    share = CommunicationShare(config_of("--optimizer.bits 2 --optimizer.overlap True"), NARROW)
    monkeypatch.setattr("jax.default_backend", lambda: backend)
    assert communication_share(share.metrics({"step": 900} | record, 1, secs, [2.9e5])) == shown
