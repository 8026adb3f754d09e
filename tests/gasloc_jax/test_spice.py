"""SPICE against its float64 reference, its bytes against the program's, and its state in other layouts."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import gasloc_jax as gj
from gasloc_jax import plain
from gasloc_jax._gossip import buckets as _pieces
from gasloc_jax._gossip.spice import CHUNK
from tests.gasloc_jax.side_by_side import make_mesh, on_host, stacked
from tests.gasloc_jax.test_mix import ASYMMETRIC
from tests.helpers import assert_bit_equal, assert_close
from tests.reference import gossip as reference

# Three chunks of which the last is short, so an odd number of positions; and a leaf with fewer entries than are kept.
SHAPES, KEEP = {"large": (90, 100), "small": (20,)}, 205
# A batch is the drift itself, so that rounding cannot change a mask.
MOVE = gj.LocalStep(
    lambda params: (),
    lambda params, state, batch: (jax.tree.map(lambda p, d: p - d[0], params, batch), state, {}),
)


@pytest.fixture(autouse=True)
def _each_leaf_is_a_piece(monkeypatch):
    monkeypatch.setattr(_pieces, "SMALL", 32)


def tree(seed, *leading):
    rng = np.random.default_rng(seed)
    return {path: rng.standard_normal((*leading, *shape), np.float32) for path, shape in SHAPES.items()}


def spice(topology, **options):
    chain = optax.sgd(0.9, momentum=0.2, nesterov=True)
    return gj.gasloc(chain, topology, "worker", **{"payload_density": KEEP / CHUNK} | options)


def shared(workers):
    return gj.shared_mesh({"worker": workers}, jax.devices()[:1])


def after_rounds(round, state, count=3):
    for t in range(count):
        state, _ = round(state, tree(t + 1, round.num_workers, 1, 1), 1)
    return state


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("topology", "mesh"),
    [
        (gj.mixing_matrix(ASYMMETRIC), lambda: make_mesh(3)),
        (gj.random_ring(pool=2, peers=4), lambda: make_mesh(6)),
        (gj.random_pairs(), lambda: shared(5)),
        (gj.complete(), lambda: shared(3)),
    ],
    ids=["unequal weights", "four peers", "an idle worker", "complete"],
)
def test_rounds_match_reference(topology, mesh):
    round = gj.make_round(MOVE, spice(topology), mesh())
    workers, state = round.num_workers, after_rounds(round, round.init(tree(0)))
    rule = reference.Spice(lambda: reference.Sgd(0.9, 0.2, True), workers, KEEP)
    anchors = [{path: x.astype(np.float64) for path, x in tree(0).items()}] * workers
    for t in range(3):
        deltas = [
            {path: x[n].astype(np.float64) for path, x in tree(t + 1, workers).items()}
            for n in range(workers)
        ]
        anchors = rule.step(anchors, deltas, topology.build(workers).matrix(t))
    assert_close(state.params, stacked(anchors), "f32", terms=30, dtype=jnp.float32)
    wanted = stacked(rule.residuals)["large"].reshape(workers, -1)
    assert_close(np.asarray(state.outer.residual[0])[:, 0, :9000], wanted, "f32", terms=30, dtype=jnp.float32)


def test_plain_version_matches_reference():
    theta, y, e = np.random.default_rng(0).standard_normal((3, 3, 2, 16))
    rule = reference.Spice(lambda: reference.Sgd(1.0), 3, keep=5, chunk=16)
    rule.residuals = [{"w": x} for x in e]
    z = rule.step([{"w": x} for x in theta], [{"w": x} for x in theta - y], ASYMMETRIC)
    got = jax.jit(plain.spice_mix, static_argnums=4)(theta, y, e, ASYMMETRIC, 5)
    assert_close(got, (stacked(z)["w"], stacked(rule.residuals)["w"]), "f32", terms=9, dtype=jnp.float32)


@pytest.mark.long
def test_full_density_equals_gasloc():
    rounds = [gj.make_round(MOVE, spice(gj.ring(), payload_density=d), shared(4)) for d in (1 - 1e-9, 1.0)]
    sparse, dense = (after_rounds(round, round.init(tree(0))) for round in rounds)
    assert dense.outer.residual is None and not np.any(sparse.outer.residual[0])
    assert_close(sparse.params, dense.params, "f32", terms=30)


@pytest.mark.parametrize(("dtype", "value_bytes"), [("float32", 4), ("bfloat16", 2), ("int8", 1 + 4 / 5)])
def test_bytes_match_the_program_and_of_the_paper(dtype, value_bytes):
    tx = spice(gj.random_ring(pool=1, peers=4), payload_dtype=dtype, payload_block_size=5)

    def update(params):
        params = jax.tree.map(lambda x: x[0], params)
        return tx.update(params, tx.init(params), params)[0]

    mapped = jax.shard_map(update, mesh=make_mesh(8), in_specs=P("worker"), out_specs=P("worker"))
    equations = jax.make_jaxpr(mapped)(tree(0, 8)).eqns[-1].params["jaxpr"].eqns
    sent = [
        x.aval for equation in equations if equation.primitive.name == "ppermute" for x in equation.invars
    ]
    assert sum(x.size * x.dtype.itemsize for x in sent) == tx.bytes_per_round(tree(0), 8)
    # Each of the two pieces ends in half a byte.
    assert tx.bytes_per_round(tree(0), 8) == pytest.approx(4 * (4 * KEEP * (value_bytes + 1.5) + 1))


@pytest.mark.long
def test_quantized_values_are_close_and_leave_frozen_parameters_alone():
    def params(dtype):
        round = gj.make_round(MOVE, spice(gj.ring(), payload_dtype=dtype), shared(3))
        drifts = tree(1, 3, 1, 1) | {"small": np.zeros((3, 1, 1, 20), np.float32)}
        return on_host(round(round.init(tree(0)), drifts, 1)[0].params)

    exact, rounded = params("float32"), params("int8")
    assert 0 < np.abs(exact["large"] - rounded["large"]).max() < 8 / 127
    assert_bit_equal(rounded["small"], np.stack([tree(0)["small"]] * 3))


@pytest.mark.long
def test_resizing_keeps_the_residual():
    three, five = (gj.make_round(MOVE, spice(gj.random_ring(pool=2, peers=4)), shared(n)) for n in (3, 5))
    state = after_rounds(three, three.init(tree(0)))
    means = lambda state: jax.tree.map(lambda x: x.mean(0), on_host((state.params, state.outer.residual)))  # noqa: E731
    for round in (five, three):
        before, state = means(state), round.resize(state)
        assert np.any(before[1][0])
        assert_close(means(state), before, "f32", terms=30)
        state = after_rounds(round, state, 1)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: gj.gasloc(payload_density=0), r"payload_density must be in \(0, 1\], got 0"),
        (lambda: gj.gasloc(payload_density=float("nan")), "payload_density must be in"),
        (lambda: gj.gasloc(payload_density=0.1, payload_decay=1.5), "payload_decay must be"),
        (lambda: spice(gj.complete(), payload_dtype="int4"), "too coarse for the parameters"),
        (lambda: gj.random_ring(peers=3), "peers must be even"),
        (lambda: gj.random_ring(peers=0), "random_pairs has one"),
    ],
)
def test_wrong_settings_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
