"""What JAX and Orbax raise where a process is lost, word for word, against errors that a user or a disk has made."""

import errno

import pytest

from scape_gasloc.distributed._peer_errors import LostPeer, lost_peer

OF_A_LOSS = [
    ValueError("UNKNOWN: Gloo AllGather failed: [external/gloo/gloo/transport/tcp/pair.cc:547] Connection closed by peer"),
    ValueError("UNKNOWN: Gloo all-reduce failed: [external/gloo/gloo/transport/tcp/buffer.cc:72] Read timeout [::1]:38624"),
    RuntimeError(
        "UNKNOWN: Gloo context initialization failed: "
        "DEADLINE_EXCEEDED: GetKeyValue() timed out with key: cpu:gloo/1,2049/1 "
        "and duration: 29.99999994s [type.googleapis.com/tensorflow.CoordinationServiceError='']"
    ),
    RuntimeError(
        "DEADLINE_EXCEEDED: Barrier timed out. Id: a0::0. "
        "This usually happens because a task triggered the barrier too early "
        "or too slowly.\n# of tasks that reached the barrier: 1/2."
    ),
    RuntimeError("INTERNAL: NCCL operation ncclAllReduce(...) failed: remote process exited or there was a network error."),
    TimeoutError("Timed out while waiting for async_write_complete barrier."),
    LostPeer("a checkpoint was not finished by all processes"),
]  # fmt: skip
OF_SOMETHING_ELSE = [
    ValueError("optimizer.density must be in (0, 1], got 2. Use 1.0 for a dense exchange."),
    OSError(errno.ENOSPC, "No space left on device"),
    TimeoutError(errno.ETIMEDOUT, "Connection timed out"),  # of a disk on the network
    RuntimeError("RESOURCE_EXHAUSTED: Out of memory while trying to allocate 8589934592 bytes."),
]


@pytest.mark.parametrize("error", OF_A_LOSS, ids=lambda error: str(error)[:30])
def test_what_fails_between_processes_is_a_lost_process(error):
    assert lost_peer(error) == str(error).splitlines()[0][:300]
    try:
        raise OSError("the folder cannot be written") from error
    except OSError as found:
        assert lost_peer(found) is not None


@pytest.mark.parametrize("error", OF_SOMETHING_ELSE, ids=lambda error: str(error)[:30])
def test_other_errors_are_what_they_say(error):
    assert lost_peer(error) is None
