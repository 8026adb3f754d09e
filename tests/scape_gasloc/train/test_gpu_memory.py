"""The share of a card that a run has, and the advice after a device has run out of memory."""

import os
import re
import types

import jax
import pytest

from scape_gasloc.config import preset, update
from scape_gasloc.train import _gpu_memory, _memory, mesh
from scape_gasloc.train._out_of_memory import OutOfMemory, explain_out_of_memory

NEW, OLD = "XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"


@pytest.fixture(autouse=True)
def no_share(monkeypatch):
    for name in (NEW, OLD):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("card_bytes", "given", "share"),
    [
        (80e9, {}, 0.9),
        (16e9, {}, 0.875),
        (4e9, {}, 0.75),
        (80e9, {NEW: "0.5"}, 0.5),
        (80e9, {OLD: ".4"}, 0.4),
    ],
)
def test_the_devices_start_with_the_share_that_plan_assumes(card_bytes, given, share, monkeypatch):
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    at_start = {}
    monkeypatch.setattr(_gpu_memory, "_card_sizes", lambda: [card_bytes])
    monkeypatch.setattr(mesh, "_require_platform", lambda platform: at_start.update(os.environ))
    mesh.prepare_devices(1)
    assert [float(at_start[x]) for x in (NEW, OLD) if x in at_start] == [share]
    assert _gpu_memory.usable_bytes(card_bytes) == share * card_bytes
    assert {x: os.environ[x] for x in (NEW, OLD) if x in os.environ} == given


@pytest.mark.parametrize("value", ["90%", "0", "nan"])
def test_a_share_that_is_no_fraction_is_named(value, monkeypatch):
    monkeypatch.setenv(OLD, value)
    with pytest.raises(ValueError, match=f"{OLD} must be a positive fraction"):
        _gpu_memory.usable_share(80e9)


@pytest.mark.parametrize(("limit", "room"), [(80e9, 60e9), (72e9, 72e9), (None, None)])
def test_a_growing_pool_counts_with_what_it_has_reserved(limit, room, monkeypatch):
    device = types.SimpleNamespace(memory_stats=lambda: limit and {"bytes_limit": limit})
    monkeypatch.setattr(jax, "local_devices", lambda: [device])
    monkeypatch.setattr(_gpu_memory, "_card_sizes", lambda: [80e9])
    assert _gpu_memory.device_bytes() == room


@pytest.fixture
def config(monkeypatch):
    """A run that by its estimate takes a small part of this machine's one GPU."""
    config = update(preset("tiny"), {"mesh.data": 1, "data.global_batch": 4096, "model.vocab_size": 8192})
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(_memory, "device_bytes", lambda: 72e9)
    return config


def advice(config, error):
    with pytest.raises(OutOfMemory) as raised, explain_out_of_memory(config), explain_out_of_memory(config):
        raise error
    return str(raised.value)


@pytest.mark.parametrize(
    ("error", "at_most"),
    [
        (ValueError("RESOURCE_EXHAUSTED: Failed to allocate request for 8B on device ordinal 0"), 0.8),
        (RuntimeError("INTERNAL: Autotuning failed.\nRESOURCE_EXHAUSTED: Out of memory"), 0.8),
        (
            RuntimeError("RESOURCE_EXHAUSTED: Out of memory while trying to allocate 270.00GiB. [name='']"),
            0.2,
        ),
    ],
)
def test_the_advice_needs_less_than_what_failed(config, error, at_most):
    text = advice(config, error)
    flags = dict(re.findall(r"--(\w+\.\w+) (\w+)", text))
    assert text.count("ran out of memory") == 1
    assert _memory._needed_bytes(update(config, flags)) <= at_most * _memory._needed_bytes(config)


@pytest.mark.parametrize(
    ("said", "changes", "expected"),
    [
        ("Out of memory", {"data.global_batch": 1, "model.remat": True}, "take a smaller --config or"),
        ("Failed to load in-memory CUBIN: CUDA_ERROR_OUT_OF_MEMORY", {}, f"lower that share by {OLD}"),
        ("Out of memory with allocator xla_gpu_host_bfc", {}, "XLA_PJRT_GPU_HOST_MEMORY_LIMIT_GB"),
    ],
)
def test_micro_batches_are_not_advised_where_they_cannot_help(config, said, changes, expected, monkeypatch):
    monkeypatch.setenv(OLD, "0.95")
    text = advice(update(config, changes), RuntimeError(f"RESOURCE_EXHAUSTED: {said}"))
    assert expected in text and "accumulate" not in text


def test_a_buckets_quota_is_not_memory(config):
    with pytest.raises(ValueError, match=r"^RESOURCE_EXHAUSTED"), explain_out_of_memory(config):
        raise ValueError("RESOURCE_EXHAUSTED: 429 Too Many Requests")
