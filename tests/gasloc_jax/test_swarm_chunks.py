"""Answers travel in chunks that are small on a slow link, and large on a fast one."""

import numpy as np
import pytest

from gasloc_jax.swarm import _transfers
from gasloc_jax.swarm._access import LARGEST_MESSAGE_BYTES
from gasloc_jax.swarm._transfers import CHUNK_BYTES, chunk_bytes
from tests.gasloc_jax.members import address, member, until  # noqa: F401


@pytest.mark.parametrize("sent", [0, 10**7, 10**9])
def test_a_slow_link_shows_its_progress_however_fast_the_buffers_filled(sent):
    assert chunk_bytes(sent, max(0, sent - 10**7) * 8 / 10e6) == CHUNK_BYTES


def test_the_largest_chunks_are_taken_by_a_member(member, monkeypatch):  # noqa: F811
    monkeypatch.setattr(_transfers, "_BUFFERED_BYTES", -(10**12))
    assert CHUNK_BYTES < chunk_bytes(0, 1.0) < LARGEST_MESSAGE_BYTES
    a, b = (member(name=name).start().swarm._presence for name in "ab")
    until(b.compatible_peers)
    arrays = [np.arange(n, dtype=np.float32) for n in (700_001, 3, 200_000)]
    a.server.put(keep=True, final=_transfers.Message(arrays))
    parcel = b.ask(b.compatible_peers()[0], "final", _transfers.MessageSpec.of(arrays)).after_rounds(0)
    for got, want in zip(parcel.arrays, arrays, strict=True):
        np.testing.assert_array_equal(got, want)
