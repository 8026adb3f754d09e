"""What shows only with many workers and leaves, or after many rounds."""

import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax._gossip import buckets, mix, send
from tests.gasloc_jax.test_contract import TABLE
from tests.gasloc_jax.test_mix import TOPOLOGIES, Mixing, by_matrix, make_tree
from tests.helpers import assert_bit_equal, assert_close


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "workers", "island", "payload"),
    [("random_pairs", 3, 1, "int8"), ("random_ring", 4, 2, "bfloat16"), ("random_ring", 4, 1, "float32")],
)
def test_packed_messages_give_the_same_mix(name, workers, island, payload, monkeypatch):
    monkeypatch.setattr(buckets, "SMALL", 32)
    monkeypatch.setattr(buckets, "_MAX_PACKED", 384)
    tree, results = make_tree(workers), []
    for most in (0, 1000):
        monkeypatch.setattr(send, "_MAX_UNPACKED", most)
        mixing = Mixing(TOPOLOGIES[name], workers, payload, island)
        results.append([mixing.mix(tree, mixing.init(tree), jnp.int32(t)) for t in range(3)])
    assert_close(*results)


def test_each_graph_has_one_collective_for_many_leaves():
    mixer = mix.Mixer(gj.random_pairs(), "worker", gj.make_payload(None))
    mesh = jax.sharding.AbstractMesh((32,), ("worker",), (jax.sharding.AxisType.Auto,))
    specs = jax.P("worker")
    mixed = jax.shard_map(
        lambda x, t: mixer.mix(x, None, t), mesh=mesh, in_specs=(specs, jax.P()), out_specs=specs
    )
    jaxpr = jax.make_jaxpr(mixed)([jax.ShapeDtypeStruct((32, 256, 256), jnp.float32)] * 20, 0)
    assert str(jaxpr).count("ppermute") == 31


def test_the_check_at_the_start_holds_few_matrices():
    pool = gj.random_pairs().build(128)
    tracemalloc.start()
    pool.growth([[1]], [[-1]])
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 40 * 8 * 128**2


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["random_pairs", "random_ring", "exponential"])
def test_late_rounds_draw_the_graphs_that_the_host_does(name):
    mixing, pool, tree = Mixing(TOPOLOGIES[name], 6), TOPOLOGIES[name].build(6), make_tree(6)
    for first in (10**7, 10**9):
        rounds = range(first, first + 40)
        assert len(set(map(pool.index, rounds))) == len(pool.graphs)
        for t in rounds:
            found = mixing.mix(tree, None, jnp.int32(t))[0]
            assert_close(found, by_matrix(pool.matrix(t), tree), terms=6, dtype=jnp.float32)


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:the outer step is unstable")
@pytest.mark.parametrize(
    "name", ["gasloc int8", "gasloc adam", "spice", "mixed", "diloco", "local_dadam", "noloco"]
)
def test_late_rounds_equal_earlier_ones_on_the_same_graph(name):
    tx, params, delta = TABLE[name]("worker"), make_tree(6), make_tree(6, 1)
    init, update = (jax.jit(jax.vmap(fn, axis_name="worker")) for fn in (tx.init, tx.update))
    state, pool, results = update(delta, init(params), params)[1], tx.pool(6), []
    for first in (10**5, 10**7, 10**9):
        count = next(t for t in range(first, first + 1000) if pool.index(t) == 0)
        names = [x for x in ("round", "count") if optax.tree.get_all_with_path(state, x)]
        late = optax.tree.set(state, **dict.fromkeys(names, np.full(6, count, np.int32)))
        results.append(update(delta, late, params)[0])
        assert_bit_equal(results[-1], results[0])
