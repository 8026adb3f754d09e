"""The exchange on real devices against its matrix; compressed payloads keep the mean and forget nothing."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import gasloc_jax as gj
from _scape_common.arrays import shared_code
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis
from _scape_common.collectives import low_latency
from gasloc_jax._gossip import buckets as _pieces
from gasloc_jax._gossip.mix import Mixer
from tests.common.test_low_latency import collectives
from tests.gasloc_jax.side_by_side import make_mesh, mesh_of
from tests.helpers import assert_close, marked_long

ASYMMETRIC = np.array([[0.5, 0.3, 0.2], [0.2, 0.5, 0.3], [0.3, 0.2, 0.5]])
TOPOLOGIES = {
    "random_pairs": gj.random_pairs(seed=1),
    "random_ring": gj.random_ring(seed=1, pool=5),
    "ring": gj.ring(),
    "exponential": gj.exponential(),
    "complete": gj.complete(),
    "mixing_matrix": gj.mixing_matrix(ASYMMETRIC),
}
PAYLOADS = {"float32": jnp.float32, "bfloat16": jnp.bfloat16, "int8": jnp.int8}  # for all topologies
OF_MEANS = PAYLOADS | {"int4": jnp.int4, "int1": jnp.int1}


@pytest.fixture(autouse=True)
def _two_large_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of the tree below, "a" and "c" travel by themselves; all other files test trees that travel as one piece."""
    monkeypatch.setattr(_pieces, "SMALL", 32)


def pieces(tree: dict[str, Any]) -> list[np.ndarray]:
    """What a worker's tree travels as."""
    flat = {k: np.asarray(x).reshape(-1) for k, x in tree.items()}
    return [flat["a"], flat["c"], np.concatenate([flat["b"], flat["none"]])]


def make_tree(num_workers: int, seed: int = 0) -> dict[str, np.ndarray]:
    """Leaves (W, ...) that do not fill a block, one empty."""
    rng = np.random.default_rng(seed)
    shapes = {"a": (5, 7), "b": (), "none": (0, 4), "c": (300,)}
    return {k: rng.standard_normal((num_workers, *s)).astype(np.float32) for k, s in shapes.items()}


class Mixing:
    """A mixer under shard_map, for global arrays of all workers."""

    def __init__(self, topology: Any, num_workers: int, payload: str = "float32", island: int = 1):
        axis = "data" if island > 1 else None
        self.mixer = Mixer(topology, "worker", gj.make_payload(OF_MEANS[payload], 32), axis)
        own, of_devices = P("worker"), P("worker", axis) if axis else P("worker")

        def program(fn: Any, in_specs: Any, out_specs: Any) -> Any:
            of_one = lambda given, *round: add_leading_axis(fn(*drop_leading_axis(given), *round))  # noqa: E731
            specs = {"in_specs": in_specs, "out_specs": out_specs, "check_vma": False}
            return jax.jit(jax.shard_map(of_one, mesh=make_mesh(num_workers, island), **specs))

        self._init = program(self.mixer.init, (own,), of_devices)
        self._mix = program(self.mixer.mix, ((own, of_devices), P()), (own, of_devices))
        self._mean = program(self.mixer.mean, ((own, of_devices),), (own, of_devices))

    def init(self, tree: Any) -> Any:
        return self._init((tree,))

    def mix(self, tree: Any, residual: Any, round: Any) -> Any:
        return self._mix((tree, residual), round)

    def mean(self, tree: Any, residual: Any) -> Any:
        return self._mean((tree, residual))


def by_matrix(matrix: np.ndarray, tree: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    return {k: np.tensordot(matrix, x.astype(np.float64), 1) for k, x in tree.items()}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "num_workers"),
    [
        ("mixing_matrix", 3),  # in which a transposed weight shows
        *((name, size) for name in TOPOLOGIES for size in (3, 8) if name != "mixing_matrix"),
        *(("random_pairs", size) for size in (1, 2)),
    ],
)
def test_mixing_is_the_matrix_of_the_round(name, num_workers):
    mixing, pool = Mixing(TOPOLOGIES[name], num_workers), TOPOLOGIES[name].build(num_workers)
    tree = make_tree(num_workers)
    for t in range(4):
        mixed, residual = mixing.mix(tree, None, jnp.int32(t))
        assert residual is None
        assert_close(mixed, by_matrix(pool.matrix(t), tree), "f32", terms=num_workers, dtype=jnp.float32)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "num_workers", "payload"),
    [("random_ring", 5, "int8"), ("random_pairs", 3, "bfloat16"), ("random_pairs", 4, "int8")],
)
def test_compressed_mixing_keeps_the_mean(name, num_workers, payload):
    """To the rounding of float32: an error of one part in 127 would show at once."""
    mixing, tree = Mixing(TOPOLOGIES[name], num_workers, payload), make_tree(num_workers)
    residual = mixing.init(tree)
    for t in range(5):
        mixed, residual = mixing.mix(tree, residual, jnp.int32(t))
        mixed = jax.tree.map(np.asarray, mixed)
        exact = by_matrix(TOPOLOGIES[name].build(num_workers).matrix(t), tree)
        assert any((np.abs(exact[k] - mixed[k]) > 1e-4).any() for k in exact), "nothing was compressed"
        for k, x in tree.items():
            np.testing.assert_allclose(mixed[k].sum(0), x.sum(0), atol=3e-6)
        tree = mixed


def test_idle_worker_keeps_its_value():
    """Three workers with 0, 3, 6; a missing message arrives as zeros and must not count."""
    values = {"x": np.array([0.0, 3.0, 6.0], np.float32)}
    pool = gj.random_pairs(seed=1).build(3)
    for payload in PAYLOADS:
        mixing = Mixing(gj.random_pairs(seed=1), 3, payload)
        for t in range(6):
            mixed, residual = mixing.mix(values, mixing.init(values), jnp.int32(t))
            idle = int(np.argmax(pool.graph(t).self_weights))
            got = np.asarray(mixed["x"])
            if payload == "float32":
                pair = [n for n in range(3) if n != idle]
                assert got[pair].tolist() == [values["x"][pair].mean()] * 2
            assert got[idle] == values["x"][idle]
            assert got.sum() == pytest.approx(9.0)
            if residual is not None:
                assert not any(np.asarray(e)[idle].any() for e in residual), "the idle worker owes nothing"


@pytest.mark.sampled
@pytest.mark.parametrize("payload", ["int8", "bfloat16"])
def test_compressed_means_lose_nothing_in_the_long_run(payload):
    """The sum of the means plus what all still owe is the sum of what was given: both roundings feed back."""
    workers, rounds = 3, 20
    mixing = Mixing(gj.complete(), workers, payload)
    given = {k: np.zeros(x.shape[1:]) for k, x in make_tree(workers).items()}
    told, residual = {k: x.copy() for k, x in given.items()}, mixing.init(make_tree(workers))
    for t in range(rounds):
        tree = make_tree(workers, seed=t)
        mean, residual = mixing.mean(tree, residual)
        for k in given:
            rows = np.asarray(mean[k])
            assert {rows[n].tobytes() for n in range(workers)} == {rows[0].tobytes()}
            given[k] += tree[k].mean(0)
            told[k] += rows[0]
    assert len(residual) == 3
    for told_piece, given_piece, e in zip(pieces(told), pieces(given), residual, strict=True):
        owed = np.asarray(e).reshape(workers, -1).mean(axis=0)
        np.testing.assert_allclose(told_piece + owed[: told_piece.size], given_piece, atol=2e-5)
        assert not owed[told_piece.size :].any()
    assert np.abs(np.asarray(residual[1])).max() > 1e-4, "nothing was owed: this would test float32"


@pytest.mark.parametrize(("dtype", "gaussian_error"), [("int4", 0.012), ("int2", 0.12), ("int1", 0.36)])
def test_few_bits_keep_entries_that_move_together(dtype, gaussian_error):
    """As a norm's scale does, or the output weights of unused tokens."""
    shifts = np.stack([np.full(256, 2.0), np.repeat([8.0, 0.0], 128), np.tile([4.0, -4.0], 128)])
    x = (shifts + np.random.default_rng(0).standard_normal((16, *shifts.shape))).astype(np.float32)

    def errors(codec):
        decoded = np.asarray(jax.jit(lambda x: codec.decode(codec.encode(x)))(x.ravel())).reshape(x.shape)
        return np.square(decoded - x).sum((0, 2)) / np.square(x).sum((0, 2))

    assert errors(gj.make_payload(dtype, random_signs=True)).max() < 1.5 * gaussian_error
    assert errors(gj.make_payload(dtype, random_signs=False)).min() > 0.6
    assert gj.make_payload(dtype) == gj.make_payload(dtype, random_signs=dtype == "int4")


@pytest.mark.parametrize("payload", marked_long(["int4", "int1"], "int4"))
def test_few_bits_leave_frozen_parameters_alone(payload):
    """A frozen leaf, which shares blocks with its neighbours, and unused words of a vocabulary."""
    workers, rng = 4, np.random.default_rng(0)
    tree = {"a": (3,), "frozen": (5, 4), "words": (9, 40)}
    tree = {k: rng.standard_normal((workers, *shape)).astype(np.float32) for k, shape in tree.items()}
    tree["frozen"][:] = tree["words"][:, 6:] = tree["words"][1:, 5] = 0
    mixing = Mixing(gj.complete(), workers, payload)
    residual = mixing.init(tree)
    for _ in range(2):
        mean, residual = mixing.mean(tree, residual)
        assert not np.asarray(mean["frozen"]).any() and not np.asarray(mean["words"])[:, 6:].any()
        assert (np.asarray(mean["words"])[:, :6] != 0).mean() > 0.5


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "payload"), [("random_pairs", "int8"), ("complete", "float32"), ("complete", "bfloat16")]
)
def test_devices_of_an_island_send_a_part_each(name, payload):
    """Two devices a worker: the same mix as one, and the message over the worker axis has half the entries."""
    whole, parts = Mixing(TOPOLOGIES[name], 3, payload), Mixing(TOPOLOGIES[name], 3, payload, island=2)
    tree = make_tree(3)
    results = []
    for mixing in (whole, parts):
        residual = mixing.init(tree)
        for t in range(3):
            if name == "complete":
                mixed, residual = mixing.mean(tree, residual)
            else:
                mixed, residual = mixing.mix(tree, residual, jnp.int32(t))
        results.append(mixed)
    if payload == "float32":
        assert_close(results[1], results[0], "f32", terms=4)
    # Blocks begin elsewhere in a part: up to one step of int8 in each of two roundings.
    for k in "abc":
        step = np.abs(tree[k]).max() / 127
        np.testing.assert_allclose(results[1][k], results[0][k], atol=2 * step)


def sent_bytes(fn: Any, *args: Any, branch: int = 0) -> dict[str, int]:
    """Operand bytes of each kind of collective over the workers, of one branch of a switch: the first is a CPU's."""
    found: dict[str, int] = {}

    def walk(jaxpr):
        for eqn in jaxpr.eqns:
            name = eqn.primitive.name
            axes = eqn.params.get("axis_name", eqn.params.get("axes", ()))
            if "worker" in ((axes,) if isinstance(axes, str) else axes) and name != "axis_index":
                nbytes = sum(v.aval.size * v.aval.dtype.itemsize for v in eqn.invars)
                found[name] = found.get(name, 0) + nbytes
            for key, value in eqn.params.items():
                subs = value if isinstance(value, tuple | list) else (value,)
                for sub in (subs[branch],) if key == "branches" else subs:
                    inner = getattr(sub, "jaxpr", sub)
                    if hasattr(inner, "eqns"):
                        walk(inner)

    walk(jax.make_jaxpr(fn)(*args).jaxpr)
    return found


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "payload"), [("random_pairs", "int8"), ("random_ring", "bfloat16"), ("ring", "float32")]
)
def test_bytes_match_the_closed_form(name, payload):
    """Operands in the traced program; bfloat16 travels as uint16, so that no backend widens it."""
    sizes = [x.size for x in pieces({k: x[0] for k, x in make_tree(1).items()})]
    for island in (1, 1 if name == "ring" else 2):
        mixing = Mixing(TOPOLOGIES[name], 8 // island, payload, island)
        pool = TOPOLOGIES[name].build(8 // island)
        tree = make_tree(8 // island)
        on_cpu, found = (
            sent_bytes(mixing.mix, tree, mixing.init(tree), jnp.int32(0), branch=branch) for branch in (0, -1)
        )
        closed = sum(pool.bytes_per_round(size, mixing.mixer.payload) for size in sizes)
        padding = (
            36 * len(sizes) * len(pool.graphs[0].messages)
        )  # a block at most, for each piece of a message
        if island == 1:
            padding = 0
            shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), tree)
            outer = gj.gasloc(
                topology=TOPOLOGIES[name], payload_dtype=PAYLOADS[payload], payload_block_size=32
            )
            assert outer.bytes_per_round(shapes, 8) == closed
        assert set(found) == {"ppermute"}
        # On CPUs in whole words; an all-reduce of two sends what it is given, once.
        (kind, sent), words = *on_cpu.items(), 3 * 2 * len(sizes) * len(pool.graphs[0].messages)
        assert kind == "psum"  # of pairs, and of the two sets of pairs that a ring of even length is
        assert 0 <= sent - found["ppermute"] <= words
        assert 0 <= island * found["ppermute"] - closed <= padding


@pytest.mark.sampled
@pytest.mark.parametrize("payload", ["int8", "bfloat16", "float32"])
def test_pairs_get_the_same_bits_by_an_all_reduce_as_by_messages(payload):
    """On CPUs a pair is joined by an all-reduce, where types say what varies by messages: the same to the bit."""
    mesh, mixing = mesh_of(worker=4), Mixing(TOPOLOGIES["random_pairs"], 4, payload)
    tree = make_tree(4)
    tree["a"][:, 0, 0] = [-0.0, 1e-40, 3e38, 1.0]
    programs, results = [], []
    for typed in (False, True):
        mix = lambda *given: add_leading_axis(mixing.mixer.mix(*drop_leading_axis(given), jnp.int32(1)))  # noqa: E731
        given = (tree, mixing.init(tree))
        specs = {"in_specs": P("worker"), "out_specs": P("worker"), "check_vma": typed}
        program = jax.jit(jax.shard_map(mix, mesh=mesh, **specs))
        results.append(program(*given))
        programs.append(program.lower(*given).compile().as_text())
    jax.tree.map(np.testing.assert_array_equal, *results)
    assert ["all-reduce(" in text for text in programs] == [True, False]
    assert ["collective-permute(" in text for text in programs] == [False, True]


@pytest.mark.sampled
@pytest.mark.parametrize(("payload", "workers"), [("int8", 3), ("int4", 4), ("bfloat16", 4)])
def test_between_processes_a_compressed_mean_takes_two_round_trips(monkeypatch, payload, workers):
    tree, mixing = make_tree(workers), Mixing(TOPOLOGIES["complete"], workers, payload)
    tree["a"][:, 2] = 0  # which only the flags can say in few bits
    given = tree, mixing.init(tree)
    expected = mixing.mean(*given)
    monkeypatch.setattr(low_latency, "is_between_processes", lambda axis_name: True)
    program = Mixing(TOPOLOGIES["complete"], workers, payload)._mean.lower(given).compile()
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), program(given), expected)
    assert collectives(program) == [2, 0, 0]


def test_two_mesh_axes_do_not_mix_islands():
    """The exchange over `worker` leaves the other axis alone: values differ between the two devices of an island."""
    mesh = mesh_of(worker=2, data=2)
    mixer = Mixer(gj.random_pairs(), "worker", gj.make_payload(None))
    fn = jax.shard_map(
        lambda x: mixer.mix(x, None, jnp.int32(0))[0],
        mesh=mesh,
        in_specs=P("worker", "data"),
        out_specs=P("worker", "data"),
        check_vma=False,
    )
    got = jax.jit(fn)(jnp.array([[0.0, 10.0], [2.0, 20.0]]))
    assert got.tolist() == [[1.0, 15.0], [1.0, 15.0]]


MAKERS = {
    "gasloc": gj.gasloc,
    "mixed": gj.nesterov_gossip,
    "local": functools.partial(gj.nesterov_gossip, momentum="local"),
    "noloco": gj.noloco,
}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "payload"),
    [("gasloc", "int4"), ("gasloc", "int1"), *((name, payload) for name in MAKERS for payload in PAYLOADS)],
)
def test_bytes_of_the_complete_graph_match_the_closed_form(name, payload):
    """Forms that mix parameters send compressed ones to each worker. The closed form says so, too."""
    options = {"payload_dtype": OF_MEANS[payload], "payload_block_size": 32}
    outer = MAKERS[name](topology=gj.complete(), axis_name="worker", **options)
    params = {k: x[0] for k, x in make_tree(1).items()}

    def step(params):
        return outer.update(params, outer.init(params), params)[0]

    mapped = jax.shard_map(step, mesh=make_mesh(4), in_specs=P(), out_specs=P(), check_vma=False)
    found = sent_bytes(mapped, params, branch=-1)
    sent = (
        found.get("ppermute", 0)
        + sum(n for name, n in found.items() if name.startswith("psum")) * 2 * 3 // 4
        + found.get("all_to_all", 0) * 3 // 4
        + found.get("all_gather", 0) * 3
    )
    closed = outer.bytes_per_round(params, 4)
    # An all-reduce of float32 is counted with each piece cut into equal parts.
    assert 0 <= closed - sent <= (2 * 3 * 4 * 6 if payload == "float32" else 0)


@pytest.mark.long
def test_equal_buckets_share_their_codec_and_keep_their_bits(monkeypatch):
    rng = np.random.default_rng(0)
    tree = [rng.standard_normal((3, size), np.float32) for size in (100, 40, 100, 100, 7)]
    products, results = [], []
    for limit in (1, 1000):
        monkeypatch.setattr(shared_code, "GROUP_ENTRIES", limit)
        mixing = Mixing(TOPOLOGIES["complete"], 3, "int4")
        _, residual = mixing.mean(tree, mixing.init(tree))
        results.append(mixing.mean(tree, residual))
        products.append(jax.jit(mixing.mean).lower(tree, residual).as_text().count("dot_general"))
    jax.tree.map(np.testing.assert_array_equal, *results)
    assert products[1] / products[0] == 2 / 5  # the last two buckets are padded to one size
