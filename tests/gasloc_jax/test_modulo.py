"""Gossip in four bits: the fast form against the plain one and float64, and what an exchange must never do."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax import plain
from gasloc_jax._gossip import modulo
from gasloc_jax._outer.base import stability_of
from tests.gasloc_jax.side_by_side import hadamard, make_mesh
from tests.gasloc_jax.test_mix import TOPOLOGIES, by_matrix, sent_bytes
from tests.helpers import assert_bit_equal
from tests.reference import gossip as reference

# Full chunks, padded chunks whose number of blocks is no power of two, and leaves that are sent in float32.
SHAPES = {"stack": (4, 64, 256), "odd": (3, 50, 131), "bias": (7,), "scalar": (), "none": (0, 3)}
PLACES = {
    "all": np.s_[:],
    "layer": np.s_[1],
    "row": np.s_[1, 5],
    "column": np.s_[:, :, 3],
    "entry": np.s_[2, 7, 9],
}
norm = lambda x: np.sqrt(np.square(x, dtype=np.float64).sum())  # noqa: E731


def workers_apart(workers, distance=0.01, place="all", shapes=SHAPES, seed=0):
    """The first two are `distance` times the norm of the weights apart."""
    rng, tree = np.random.default_rng(seed), {}
    for name, shape in shapes.items():
        weights, mask = 0.1 * rng.standard_normal(shape), np.zeros(shape)
        mask[PLACES[place] if len(shape) == 3 else ...] = 1
        own = mask * rng.standard_normal((workers, *shape))
        own *= norm(weights) / (norm(own[0] - own[1]) or 1)
        tree[name] = np.float32(weights + distance * own)
    return tree


@functools.cache
def exchange(name, workers, island=1):
    outer = gj.gasloc(
        None, TOPOLOGIES[name], "worker", payload_dtype="int4", island_axis="data" if island > 1 else None
    )
    specs = {"in_specs": (jax.P("worker"), jax.P()), "out_specs": jax.P("worker"), "check_vma": False}
    mix = jax.shard_map(lambda x, t: outer.mixer.mix(x, None, t)[0], mesh=make_mesh(workers, island), **specs)
    return outer, jax.jit(mix)


def in_a_pair(tree, round=0):
    return jax.device_get(exchange("random_pairs", 2)[1](tree, round))


# test_backends.py has pairs, rings and hypercubes of four workers.
GRAPHS = [("mixing_matrix", 3), ("random_pairs", 3), ("random_ring", 6), ("ring", 5), ("exponential", 6)]


@pytest.mark.sampled
@pytest.mark.parametrize(("name", "workers"), GRAPHS)
def test_the_three_forms_agree(name, workers):
    (outer, mix), y = exchange(name, workers), workers_apart(workers, 1.0, shapes={"w": (1280,)})["w"]
    for t in (0, 1, 10**9):
        rotation = np.kron(hadamard(5), hadamard(256)) * np.asarray(modulo.random_signs(t))[:1280]
        matrix, sampled = outer.pool(workers).matrix(t), modulo.sample_positions(1280)
        exact = reference._modulo_mix(matrix, y, rotation, sampled)
        for found in (jax.jit(plain._modulo_mix)(y, matrix, rotation, sampled), mix(y, t)):
            # An entry at the edge between two levels may round either way.
            assert np.sum(np.abs((np.asarray(found) - exact) @ rotation.T) > 1e-5) <= 2
        assert 0.1 < norm(exact - matrix @ y) / norm(y - matrix @ y) < 0.45
        if (matrix == matrix.T).all():
            np.testing.assert_allclose(np.sum(mix(y, t), 0), y.sum(0), atol=1e-6)


def test_a_full_chunk_has_the_rotation_that_all_versions_must_share():
    x, signs = np.random.default_rng(0).standard_normal((64, 256), np.float32), modulo.random_signs(3)
    expected = hadamard(64) @ (x * np.reshape(signs, x.shape)) @ hadamard(256)
    np.testing.assert_allclose(jax.jit(modulo.rotate)(x, 3).chunks[0].reshape(x.shape), expected, atol=1e-5)
    assert np.packbits(np.asarray(signs[:32]) > 0).tobytes().hex() == "edd15068"
    assert modulo.sample_positions(1280)[:6].tolist() == [0, 445, 709, 808, 1053, 34]


@pytest.mark.sampled
@pytest.mark.parametrize("place", PLACES)
def test_a_pair_keeps_its_mean_and_comes_closer(place):
    for distance, seed in itertools.product(np.logspace(-6, 1, 8), range(2)):
        before = workers_apart(2, distance, place, seed=seed)
        after = in_a_pair(before, seed)
        for name in ("stack", "odd", "bias"):
            y, z = np.float64(before[name]), np.float64(after[name])
            rounding = np.spacing(np.abs(before[name]) + np.abs(after[name])).sum(0)
            assert (np.abs(z.sum(0) - y.sum(0)) <= rounding).all(), (name, distance)
            most = 0.07 if place == "all" and distance > 1e-6 else 0.3
            assert norm(z[0] - z[1]) ** 2 <= most * norm(y[0] - y[1]) ** 2, (name, distance)


def test_the_mean_survives_wraparounds():
    tree = workers_apart(2)
    spikes = jax.tree.map(np.zeros_like, modulo.rotate({"stack": tree["stack"][0]}, 0))
    spikes.chunks[0][:, np.setdiff1d(np.arange(2000), modulo.sample_positions(16384))] = 0.1
    tree["stack"][0] += modulo.unrotate(spikes, tree["stack"][0], 0)
    once = in_a_pair(tree)
    distances = [norm(np.diff(x["stack"], axis=0)) for x in (tree, once, in_a_pair(once, 1))]
    np.testing.assert_allclose(once["stack"].sum(0), tree["stack"].sum(0), atol=2e-7)
    assert distances[1] > 0.9 * distances[0] > 3 * distances[2]  # the next round's sample sees them


def test_frozen_leaves_do_not_move_even_if_rotations_round_differently():
    tree = workers_apart(2) | {k: x for k, x in workers_apart(2, 0.0).items() if k in ("odd", "bias")}
    after = in_a_pair(tree)
    assert_bit_equal((after["odd"], after["bias"]), (tree["odd"], tree["bias"]))
    x = tree["stack"][0]
    signed = x * np.asarray(modulo.random_signs(0)).reshape(64, 256)
    elsewhere = (np.float32(hadamard(64)) @ signed @ np.float32(hadamard(256))).reshape(4, -1)
    assert not modulo.quantize(modulo.rotate(x, 0), elsewhere[:, modulo.sample_positions(16384)]).steps.any()


@pytest.mark.parametrize("poison", [np.nan, np.inf, 3e38])
def test_a_nonfinite_worker_poisons_no_peer(poison):
    tree = workers_apart(2)
    tree["stack"][1, 2, 3, 4] = tree["odd"][1] = poison
    tree["bias"][1] = poison if not np.isfinite(poison) else tree["bias"][0]
    for name, z in in_a_pair(tree).items():
        np.testing.assert_allclose(z[0], tree[name][0], atol=0.01)


@pytest.mark.long
@pytest.mark.parametrize(("name", "workers"), [("random_pairs", 3), ("ring", 4)])
def test_an_island_shares_the_bytes_and_gets_the_same_mix(name, workers):
    tree, (outer, alone) = workers_apart(workers), exchange(name, workers)
    _, shared = exchange(name, workers, 2)
    assert_bit_equal(shared(tree, 1), alone(tree, 1))
    counted = outer.bytes_per_round({k: x[0] for k, x in tree.items()}, workers)
    assert sent_bytes(alone, tree, 1, branch=-1) == {"ppermute": counted}
    assert sum(sent_bytes(shared, tree, 1).values()) == counted // 2
    entries = sum(x[0].size for x in tree.values())
    assert 8 * counted / entries / len(outer.pool(workers).graphs[0].messages) < 4.25


def test_a_model_of_small_leaves_is_mixed_exactly():
    tree = workers_apart(2, 1.0, shapes={"w": (9, 9)})
    np.testing.assert_allclose(in_a_pair(tree)["w"], by_matrix(np.full((2, 2), 0.5), tree)["w"], atol=1e-7)


def test_the_exponential_graph_becomes_pairs_only_at_a_power_of_two():
    outer = gj.gasloc(optax.sgd(1.0), gj.exponential(), payload_dtype="int4")
    assert all(graph.pairs() for graph in outer.pool(16).graphs) and outer.pool(16).rounds_to_agree() == 4
    assert (outer.pool(6).matrix(1) == gj.exponential().build(6).matrix(1)).all()
    with pytest.raises(ValueError, match="payload_block_size must be 256"):
        gj.gasloc(payload_dtype=jnp.int4, payload_block_size=64)


@pytest.mark.long
def test_the_stability_check_includes_the_quantization_noise():
    """This outer step is stable with exact messages, but not in four bits."""
    outer = gj.gasloc(optax.sgd(1.975), axis_name="worker", payload_dtype="int4")
    params = workers_apart(4, shapes={"w": (16384,)})["w"]
    with pytest.raises(ValueError, match="unstable"):
        jax.vmap(outer.init, axis_name="worker")(params)
    stability_of(outer).checked.add(4)  # to see that it does diverge
    state = jax.vmap(outer.init, axis_name="worker")(params)
    update, first = jax.jit(jax.vmap(outer.update, axis_name="worker")), params.var(0).sum()
    for _ in range(60):
        updates, state = update(np.zeros_like(params), state, params)
        params = params + np.asarray(updates)
    exact, noisy = (x.growth([[1]], [[-1.975]]) for x in (gj.random_pairs().build(4), outer.pool(4)))
    assert exact < 1 < noisy == pytest.approx((params.var(0).sum() / first) ** (1 / 60), abs=0.02)


@pytest.mark.long
def test_x64_gives_the_same_mix_in_the_same_process():
    expected = in_a_pair(tree := workers_apart(2))
    with jax.enable_x64():
        assert_bit_equal(in_a_pair(tree), expected)
