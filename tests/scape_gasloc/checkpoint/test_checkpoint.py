"""Checkpoints: every bit back, refused where the run at hand is another one (cases 15 and 17)."""

import json
import re
import threading
import time
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from scape_gasloc import config as settings
from scape_gasloc._files import names_below, write_atomically
from scape_gasloc.checkpoint import Checkpoints, _checkpoints, _snapshot
from scape_gasloc.checkpoint._integrity import checksum_files
from scape_gasloc.checkpoint._stores import FolderStore
from tests import helpers
from tests.helpers import long


class Buffers(NamedTuple):
    count: jax.Array
    h: dict
    mask: jax.Array


def make_state(mesh, *, seed=0, width=8, layers=2):
    """A state like the trainer's: replicated parameters, one buffer per worker, packed masks, a count, a
    scalar key.
    """
    key = jax.random.key(seed)

    def put(array, *spec):
        return jax.device_put(array, NamedSharding(mesh, PartitionSpec(*spec)))

    workers = mesh.devices.size
    params = {
        "embedding": put(jax.random.normal(key, (5, width))),
        "layers": {"kernel": put(jax.random.normal(key, (layers, width, width)).astype(jnp.bfloat16))},
    }
    h = {"kernel": put(jax.random.normal(key, (workers, layers * width * width)), "data")}
    mask = put(jax.random.bits(key, (workers, 4)), "data")
    return params, (Buffers(put(jnp.int32(seed + 3)), h, mask), (), put(jnp.float32(jnp.nan)))


CONFIG = settings.preset("tiny")


def save(folder, step, params, opt_state, config=CONFIG, **options):
    with Checkpoints(folder, **options) as checkpoints:
        checkpoints.save(
            step, params, opt_state, config=config, data_state={"step": step}, totals={"secs": 0.1}
        )


def restore(folder, params, opt_state, config=CONFIG, step=None):
    with Checkpoints(folder) as checkpoints:
        return checkpoints.restore(params, opt_state, config, step)


def test_every_bit_and_sharding_comes_back(tmp_path):
    mesh = helpers.make_mesh(4)
    params, opt_state = make_state(mesh)
    save(tmp_path, 5, params, opt_state)
    found = restore(tmp_path, *make_state(mesh, seed=1))
    helpers.assert_bit_equal((found.params, found.opt_state), (params, opt_state))
    assert (found.step, found.data_state, found.totals["secs"]) == (5, {"step": 5}, 0.1)
    assert found.totals["tokens"] == 5 * CONFIG.tokens_per_step
    for got, want in zip(jax.tree.leaves(found.opt_state), jax.tree.leaves(opt_state), strict=True):
        assert got.sharding.is_equivalent_to(want.sharding, got.ndim)


def test_a_save_leaves_the_users_own_checkpoints_their_random_keys(tmp_path):
    save(tmp_path / "run", 1, *make_state(helpers.make_mesh(2)))
    own = {"key": jax.random.key(3)}
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "own", own)
        checkpointer.wait_until_finished()
        assert checkpointer.restore(tmp_path / "own", own)["key"].dtype == own["key"].dtype


def test_without_room_for_a_copy_the_state_is_written_from_where_it_lies(tmp_path, monkeypatch):
    monkeypatch.setattr(_snapshot, "available_bytes", lambda: 100)
    monkeypatch.setattr(_checkpoints, "copy_to_host", lambda *_: pytest.fail("It was copied."))
    mesh = helpers.make_mesh(4)
    state = make_state(mesh)
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, *state, config=CONFIG, data_state={}, totals={})
        assert not checkpoints._writer.is_busy
        for array in jax.tree.leaves(state):
            array.delete()
        found = checkpoints.restore(*make_state(mesh, seed=1), CONFIG)
    helpers.assert_bit_equal((found.params, found.opt_state), make_state(mesh))


@pytest.mark.parametrize(
    ("other", "has_room"),
    [(["there", 40, 100], True), (["here", 40, 100], False), (["there", 40, 70], False)],
)
def test_the_room_for_copies_matches_every_machine(other, has_room, monkeypatch):
    monkeypatch.setattr(_snapshot, "available_bytes", lambda: 100)
    monkeypatch.setattr(_snapshot, "_machine_id", lambda: "here")
    monkeypatch.setattr(_snapshot, "of_all", lambda topic, own: [own, json.dumps(other)])
    assert _snapshot.has_room_for_copies([jax.device_put(np.ones(10, np.float32))]) == has_room


def test_arrays_may_be_donated_while_they_are_written(tmp_path):
    mesh = helpers.make_mesh(4)
    params, opt_state = make_state(mesh)
    kept = jax.tree.map(np.array, (params, opt_state))
    shardings = jax.tree.map(lambda x: x.sharding, (params, opt_state))
    overwrite = jax.jit(
        lambda t: jax.tree.map(lambda x: x * 0 + 1, t), donate_argnums=0, out_shardings=shardings
    )
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, params, opt_state, config=CONFIG, data_state={}, totals={})
        jax.block_until_ready(overwrite((params, opt_state)))
    found = restore(tmp_path, *make_state(mesh, seed=1))
    helpers.assert_bit_equal((found.params, found.opt_state), kept)


def test_newest_are_kept_the_newest_is_taken_and_none_is_overwritten(tmp_path):
    mesh = helpers.make_mesh(2)
    with pytest.raises(ValueError, match=r"no checkpoint in .* Name a run that has saved one"):
        restore(tmp_path, *make_state(mesh))
    for seed, step in enumerate((1, 2, 3, 3)):
        save(tmp_path, step, *make_state(mesh, seed=seed), keep=2)
    assert restore(tmp_path, *make_state(mesh)).opt_state[0].count == 5
    assert restore(tmp_path, *make_state(mesh), step=2).opt_state[0].count == 4
    with pytest.raises(ValueError, match=r"no checkpoint of step 1 .* holds \[2, 3\]"):
        restore(tmp_path, *make_state(mesh), step=1)


def peak_bytes():
    return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])


@long
@pytest.mark.skipif(
    not Path("/proc/self/clear_refs").exists(), reason="Linux tells the peak of a process's memory"
)
def test_memory_grows_by_one_copy_and_the_second_save_by_none(tmp_path):
    """A second copy, hidden in a codec or a queue, would end runs whose state fills half of the host's memory."""
    params = {f"{i}": jax.random.normal(jax.random.key(i), (2**20,)) for i in range(48)}
    jax.block_until_ready(params)
    save(tmp_path / "opens orbax", 0, {"a": jnp.ones(3)}, {"b": jnp.ones(3)})
    grown = []
    with Checkpoints(tmp_path / "run") as checkpoints:
        for step in range(2):
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
            before = peak_bytes()
            checkpoints.save(step, params, {"b": jnp.ones(3)}, config=CONFIG, data_state={}, totals={})
            checkpoints.wait()
            grown.append((peak_bytes() - before) / sum(x.nbytes for x in params.values()))
    assert grown[0] < 1.5, grown
    assert grown[1] < 0.5, grown


def test_the_checkpoint_of_another_run_is_refused_with_what_differs(tmp_path):
    mesh = helpers.make_mesh(2)
    params, opt_state = make_state(mesh)
    save(tmp_path, 1, params, opt_state)

    def refusal(params, opt_state, **changes):
        with pytest.raises(ValueError, match="nothing was loaded") as refused:
            restore(tmp_path, params, opt_state, settings.update(CONFIG, changes))
        return str(refused.value)

    told = refusal(*make_state(mesh, layers=3, width=4), model={"n_layers": 3, "width": 64})
    assert "params, of another shape: embedding float32[5, 8], must be float32[5, 4]" in told
    assert "layers/kernel bfloat16[2, 8, 8], must be bfloat16[3, 4, 4]" in told
    assert "model.n_layers: None -> 3" in told and "model.width: None -> 64" in told
    told = refusal(params, {"mu": opt_state[0].h, "count": opt_state[0].count})
    assert "opt_state, missing from the checkpoint: count int32[]; mu/kernel" in told
    assert "opt_state, only in the checkpoint: 0/count int32[]; 0/h/kernel" in told
    assert " and 5 more" in refusal(params | {f"extra{i}": params["embedding"] for i in range(9)}, opt_state)
    # No shape shows these two.
    assert "model.rope_theta: None -> 0.5" in refusal(params, opt_state, model={"rope_theta": 0.5})
    assert "-> 128" in refusal(params, opt_state, optimizer={"block_size": 128})


def test_parameters_load_without_optimizer_state(tmp_path):
    mesh = helpers.make_mesh(4)
    params, opt_state = make_state(mesh)
    save(tmp_path, 1, params, opt_state)
    other = settings.update(CONFIG, {"optimizer.name": "adamw", "mesh.data": 2})
    smaller = helpers.make_mesh(2)
    with Checkpoints(tmp_path) as checkpoints:
        found = checkpoints.restore_params(make_state(smaller, seed=1)[0], other)
        with pytest.raises(ValueError, match="params, of another shape"):
            checkpoints.restore_params(make_state(smaller, width=4)[0], other)
    helpers.assert_bit_equal(found, params)
    assert all(leaf.sharding.mesh == smaller for leaf in jax.tree.leaves(found))


def test_damaged_checkpoint_is_one_clear_error(tmp_path):
    """A file overwritten in the middle: the error names the folder and the checkpoint to go on from."""
    params, opt_state = make_state(helpers.make_mesh(4))
    save(tmp_path, 5, params, opt_state)
    save(tmp_path, 10, params, opt_state)
    for file in (tmp_path / "checkpoints" / "10" / "params").rglob("*"):
        if file.is_file():
            file.write_bytes(b"damaged" * (1 + file.stat().st_size // 7))
    with pytest.raises(ValueError, match=r"checkpoints/10 cannot be read.*resume from step 5"):
        restore(tmp_path, params, opt_state)


def test_a_part_that_is_seen_late_is_waited_for(tmp_path):
    """Its files appear one by one. Without them the checkpoint would count, and could never be loaded."""
    state = {"a": jnp.arange(3000.0)}, {"b": jnp.ones(3)}
    save(tmp_path / "written", 1, *state)
    written, store = tmp_path / "written" / "checkpoints" / "1", FolderStore(tmp_path / "checkpoints")
    names = [name for name in names_below(written) if not re.match(r"checksums|\w+/(d/|manifest)", name)]
    parts = [
        [name for name in names if name.startswith("params/ocdbt") == bool(process)] for process in range(2)
    ]

    def show(process, pause_secs):
        for name in parts[process]:
            time.sleep(pause_secs)
            write_atomically(store.staging_dir(1, process) / name, (written / name).read_bytes())

    show(0, 0)
    late = threading.Thread(target=show, args=(1, 0.2))
    late.start()
    store.commit(1, [checksum_files(written, part) for part in parts])
    late.join()
    with Checkpoints(tmp_path) as checkpoints:
        found = checkpoints.restore(*state, CONFIG, checkpoints.newest_whole(pytest.fail))
    helpers.assert_bit_equal((found.params, found.opt_state), state)
    assert [path.name for path in store.folder.iterdir()] == ["1"]


def test_random_keys_are_restored(tmp_path):
    save(tmp_path, 1, {"a": jnp.ones(3)}, {"key": jax.random.key(7)})
    found = restore(tmp_path, {"a": jnp.ones(3)}, {"key": jax.random.key(0)})
    assert found.opt_state["key"] == jax.random.key(7)


def test_a_copy_of_an_unfinished_upload_does_not_count(tmp_path):
    for step in (1, 2):
        save(tmp_path, step, {"a": jnp.ones(3)}, {"b": jnp.ones(3)})
    for mark in ("checksums.json", "commit_success.txt"):
        (tmp_path / "checkpoints" / "2" / mark).unlink()
    notes = []
    with Checkpoints(tmp_path) as checkpoints:
        assert checkpoints.newest_whole(notes.append) == 1 and "was not finished" in notes[0]
