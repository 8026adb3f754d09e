"""Reading, verifying and resizing a checkpoint costs a host no more if the run has many workers.

For up to 64 workers, a resize takes at most 64 bytes per parameter and device, and an export four times the model's size.
"""

import math
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.arrays.resize import resize_worker_axis, tile_worker_axis
from scape_gasloc.checkpoint import Checkpoints, _arrays, _common_step, _integrity, _scattered
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.config import Config, update
from tests.helpers import assert_bit_equal, assert_close, make_mesh
from tests.scape_gasloc.runs_for_tests import environment


def in_rounds(workers):
    changes = {"outer.name": "diloco", "mesh.worker": workers, "mesh.data": 1, "data.global_batch": 840}
    return update(Config(), changes)


def save(checkpoints, x):
    checkpoints.save(
        1, {"w": jnp.asarray(x)}, {"m": jnp.asarray(x)}, config=in_rounds(len(x)), data_state={}, totals={}
    )
    checkpoints.wait()


def test_workers_are_read_one_at_a_time(tmp_path, monkeypatch):
    x, read, blocks = np.random.default_rng(0).random((6, 512, 512), np.float32), _arrays.StoredArray.read, []
    monkeypatch.setattr(
        _arrays.StoredArray, "read", lambda self, block: blocks.append(block) or read(self, block)
    )
    like = {"w": jax.ShapeDtypeStruct(x.shape[1:], x.dtype)}
    one = update(in_rounds(6), {"checkpoint.parameters_from": "run", "checkpoint.parameters_worker": 4})
    with Checkpoints(tmp_path) as checkpoints:
        save(checkpoints, x)
        assert_close(checkpoints.restore_params(like, in_rounds(6))["w"], x.mean(0))
        assert_bit_equal(checkpoints.restore_params(like, one)["w"], x[4])
    assert [block[0] for block in blocks] == [(i, i + 1) for i in (*range(6), 4)]


@pytest.mark.parametrize("before, after", [(8, 7), (3, 8)])
def test_the_padding_of_workers_does_not_enter_their_state(before, after, tmp_path):
    x = 1 + np.random.default_rng(0).random((before, 5), np.float32)
    like = jax.ShapeDtypeStruct(
        (after, 5), x.dtype, sharding=NamedSharding(make_mesh(after), PartitionSpec("data"))
    )

    def resize(params, state):
        return {"w": resize_worker_axis(params["w"], after)}, {"m": tile_worker_axis(state["m"], after)}

    with Checkpoints(tmp_path) as checkpoints:
        save(checkpoints, x)
        found = checkpoints.restore({"w": like}, {"m": like}, in_rounds(after), resize=resize)
    assert_close(np.asarray(found.params["w"]).mean(0), x.mean(0))
    assert_bit_equal(found.opt_state["m"], x[np.arange(after) % before])


@pytest.mark.long
@pytest.mark.parametrize(
    "figure, limit",
    [
        ("export_peak()", 4),
        ("round_resize_bytes()", 56),
        ("compress_resize_bytes()", 64),
        ("resize_bytes(GASLOC, 'mesh.worker', 28, 30)[0]", 48),
    ],
)
def test_memory_stays_at_a_few_workers(figure, limit):
    command = [
        sys.executable,
        "-c",
        f"from tests.scape_gasloc.checkpoint.resize_memory import *; print({figure})",
    ]
    assert (
        1
        < float(subprocess.check_output(command, env=environment() | {"JAX_NUM_CPU_DEVICES": "30"}))
        <= limit
    )


def test_hosts_that_shift_ranks_exchange_their_shards_in_one_turn():
    transfers = [_scattered._Transfer(rank, (rank + 1) % 64, (), ()) for rank in range(64)]
    assert _scattered._schedule(transfers) == [transfers]
    of_one = [x._replace(source=0) for x in transfers[:3]]
    assert _scattered._schedule(of_one) == [[x] for x in of_one]


def simulate(transfers, ranks):
    """Returns the saved rows that end up in each rank's shard, the number that each rank reads, and the turns."""
    shards, reads, turns = [[] for _ in range(ranks)], [0] * ranks, _scattered._schedule(transfers)
    for turn in turns:
        before = list(shards)
        for x in turn:
            rows = list(range(*x.part[0])) if x.part else before[x.source]
            reads[x.source] += len(rows) if x.part else 0
            shards[x.target] = sorted(rows + before[x.target] * x.adds)
    return shards, reads, len(turns)


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("workers, ranks", [(32, 32), (7, 3), (2, 5)])
def test_replicas_share_the_reading_of_the_workers(workers, ranks, is_shared):
    separate = {((i, i + 1),): [i % ranks] for i in range(workers)}
    parts = {((0, workers),): range(ranks)} if is_shared else separate
    shards, reads, turns = simulate(_scattered._all_reduce((), list(range(ranks)), parts), ranks)
    assert shards == [list(range(workers))] * ranks
    assert sum(reads) == workers and max(reads) == math.ceil(workers / ranks)
    assert turns <= max(reads) + 2 * math.ceil(math.log2(ranks))


@pytest.mark.parametrize("ranks, sources, sends", [(2, [0], 1), (32, [0], 5), (7, [3, 5], 2), (2, [0, 1], 0)])
def test_a_replicated_leaf_is_read_once_and_passed_on(ranks, sources, sends):
    block = ((0, 1),)
    found = simulate(_scattered._plan_transfers(block, list(range(ranks)), {block: sources}), ranks)
    assert found == ([[0]] * ranks, [int(rank in sources) for rank in range(ranks)], 1 + sends)


@pytest.mark.parametrize("other, files", [("passed", "ac"), ("", "acbd")])
def test_the_primary_verifies_its_share_and_what_another_rank_could_not(other, files, tmp_path, monkeypatch):
    (tmp_path / "meta").mkdir()
    for name in "abcd":
        (tmp_path / name).write_text(name)
    _integrity.seal(tmp_path)
    (tmp_path / "d").write_text("x")
    checksum, read = _integrity._checksum_file, []
    monkeypatch.setattr(_integrity, "_checksum_file", lambda path: read.append(path.name) or checksum(path))
    monkeypatch.setattr(_common_step, "of_all", lambda topic, own: [own, other])
    (problem,) = _common_step.verify(tmp_path, Disks(), [0, 1], parameters_only=False)
    assert "".join(read) == files and ("d fails its checksum" in problem) == (not other)
