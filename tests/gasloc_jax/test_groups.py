"""Gossip between groups: against float64, on shared devices and islands, and what an exchange must keep."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
import scape_jax
from gasloc_jax._gossip import modulo
from tests.gasloc_jax.side_by_side import hadamard
from tests.helpers import assert_bit_equal, long
from tests.reference import gossip as reference

SHARD = 1024


def draw(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def round_of(mesh, size, outer=None, **options):
    island = "data" if "data" in mesh.axis_names else None
    inner = optax.chain(scape_jax.all_reduce_gradients(island, None), optax.sgd(0.5))
    pull = gj.make_local_step(lambda params, x: jnp.sum(jnp.mean((params["w"][None] - x) ** 2, 0)) / 2, inner)
    return gj.make_round(
        pull, gj.gasloc(outer, None, "worker", group_size=size, island_axis=island), mesh, **options
    )


def shared(workers):
    return gj.shared_mesh({"worker": workers}, jax.devices()[:1])


@pytest.mark.parametrize(
    ("mesh", "size"),
    [(gj.make_mesh(6, devices=jax.devices()[:6]), 2), pytest.param(shared(8), 4, marks=long)],
    ids=["three groups on six devices", "two groups on one"],
)
def test_rounds_equal_the_reference(mesh, size):
    run = round_of(mesh, size, optax.sgd(1.0))
    state, pool = run.init({"w": draw(size * SHARD)}), run.worker.outer.pool(run.num_workers)
    for t in range(3):
        anchors, residuals = np.float64(state.params["w"]), np.float64(state.outer.residual[0])[:, 0]
        targets = draw(*anchors.shape, seed=t + 1)
        state, _ = run(state, targets[:, None, None], 1)
        rotation = np.kron(hadamard(4), hadamard(256)) * np.asarray(modulo.random_signs(t))[:SHARD]
        codec = pool.between.matrix(t), rotation, modulo.sample_positions(SHARD)
        step, left = reference.mix_in_groups(anchors, (anchors - targets) / 2 + residuals, size, *codec)
        # A value at the edge between two levels may round either way, which shows in its whole block.
        for found, wanted in ((state.params["w"], anchors - step), (state.outer.residual[0][:, 0], left)):
            errors = np.abs(np.asarray(found) - wanted)
            assert np.median(errors) < 1e-5 and np.sqrt(np.mean(errors**2)) < 0.03
        by_group = np.asarray(state.params["w"]).reshape(-1, size, size * SHARD)
        assert (by_group == by_group[:, :1]).all()


def test_a_frozen_leaf_stays_and_one_that_another_group_has_moved_follows():
    run = round_of(shared(4), 2)
    params = {"frozen": draw(50), "moved": draw(60), "w": draw(2048)}
    state = run.init(params)
    elsewhere = state.params["moved"] + np.float32([0, 0, 1, 1])[:, None]
    state = state._replace(params=state.params | {"moved": elsewhere})
    for _ in range(12):
        state, _ = run(state, np.ones((4, 1, 1, 2048), np.float32), 1)
    assert_bit_equal(np.asarray(state.params["frozen"]), np.tile(params["frozen"], (4, 1)))
    assert np.ptp(np.asarray(state.params["moved"]), axis=0).mean() < 0.05


@pytest.mark.parametrize("size", [2, 4, 8])
def test_groups_send_no_more_than_int4(size):
    params = {f"{i}": jax.ShapeDtypeStruct((1024, 4096), jnp.float32) for i in range(8)}
    plain = gj.gasloc(payload_dtype="int4").bytes_per_round(params, 32)
    assert 0.999 * plain < gj.gasloc(group_size=size).bytes_per_round(params, 32) <= plain


@long
def test_the_bytes_are_those_of_the_compiled_round_which_connects_two_groups_at_most():
    run, params = round_of(gj.make_mesh(8), 4), {"w": draw(300, 300), "b": draw(7)}
    lowered = run.lower(run.init(params), run.place(draw(8, 1, 1, 300, 300)))
    assert gj.traffic(lowered.compile())["worker"] == run.wire_bytes(params)
    assert np.count_nonzero(gj.gasloc(group_size=4).pool(32).matrix(0), axis=1).max() == 8


@long
@pytest.mark.parametrize(("island", "options"), [(2, {}), (1, {"fragments": 2, "delay": 1})])
def test_groups_train_with_islands_fragments_and_a_delay(island, options):
    run, target = round_of(gj.make_mesh(8 // island, island), 2, **options), draw(2, 2048)
    state = run.init({"w": np.zeros_like(target)})
    for _ in range(30):
        state, _ = run(state, np.broadcast_to(target, (run.num_workers, 2, 2, *target.shape)), 2)
    assert np.abs(np.asarray(state.params["w"]) - target).mean() < 0.02


@long
@pytest.mark.parametrize("workers", [2, 12])
def test_resizing_keeps_the_means_and_the_members_equal(workers):
    run, other = round_of(shared(8), 2), round_of(shared(workers), 2)
    state, _ = run(run.init({"w": draw(2048)}), draw(8, 1, 1, 2048, seed=1), 1)
    other.abstract_state({"w": draw(2048)})
    resized = other.resize(state)
    for before, after in zip(
        *(jax.tree.leaves((x.params, x.outer.outer)) for x in (state, resized)), strict=True
    ):
        np.testing.assert_allclose(np.mean(after, 0), np.mean(before, 0), atol=1e-6)
    params = np.asarray(other(resized, draw(workers, 1, 1, 2048), 1)[0].params["w"])
    assert_bit_equal(params[::2], params[1::2])


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"group_size": 3}, "must divide the 8 workers"),
        ({"group_size": 0}, "group_size must be"),
        ({"group_size": 4, "payload_dtype": "int8"}, "int4 between them"),
        ({"group_size": 4, "payload_density": 0.1}, "no payload_density"),
        ({"group_size": 4, "topology": gj.complete()}, "use diloco"),
    ],
)
def test_what_groups_cannot_do_is_refused(options, told):
    with pytest.raises(ValueError, match=told):
        gj.gasloc(**options).pool(8)
