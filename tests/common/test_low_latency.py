"""What stands for lax.psum and lax.all_gather between processes on CPUs: the same results in fewer trips."""

import jax
import numpy as np
import pytest
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

import scape_jax
from _scape_common.collectives import gloo, low_latency
from scape_jax._core.collectives import all_gather
from tests.common.test_gloo import over_workers, values
from tests.helpers import assert_bit_equal


@pytest.fixture
def between_processes(monkeypatch):
    """The programs of several processes, on the devices of this one."""
    monkeypatch.setattr(low_latency, "is_between_processes", lambda axis_name: True)


def compiled(function, mesh, tree):
    """With checked types, for results that are the same on all workers."""
    own = lambda tree: function(jax.tree.map(lambda x: x[0], tree))  # noqa: E731
    mapped = jax.shard_map(own, mesh=mesh, in_specs=P(mesh.axis_names), out_specs=P())
    return jax.jit(mapped).lower(tree).compile()


def collectives(program):
    return [program.as_text().count(f" {name}(") for name in ("all-to-all", "all-reduce", "all-gather")]


@pytest.mark.parametrize(
    ("shape", "expected"),
    [((3,), [4, 1, 0]), ((2,), [2, 1, 1]), pytest.param((2, 2), [4, 1, 0], marks=pytest.mark.long)],
    ids=["3 workers", "2 workers", "two axes"],
)
def test_psum_and_all_gather_match_lax(between_processes, monkeypatch, shape, expected):
    monkeypatch.setattr(low_latency, "_MAX_BUCKETED_BYTES", 400)
    monkeypatch.setattr(low_latency, "_DIRECT_BYTES", 200)
    monkeypatch.setattr(low_latency, "_SPARE_BYTES", 8)
    workers, axes = np.prod(shape), ("a", "b")[: len(shape)]
    mesh, rng = Mesh(np.array(jax.devices()[:workers]).reshape(shape), axes), np.random.default_rng(0)
    shapes = {"scalar": (), "empty": (0,), "odd": (7,), "matrix": (3, 2), "large": (20, 20)}
    tree = {name: rng.integers(-99, 99, (workers, *x)).astype(np.float32) for name, x in shapes.items()}
    tree["count"] = np.arange(workers, dtype=np.int32)
    program = compiled(
        lambda x: (low_latency.psum(x, axes), low_latency.all_gather(x["matrix"], axes)), mesh, tree
    )
    sums = jax.tree.map(lambda x: np.asarray(x.sum(0, dtype=x.dtype)), tree)
    assert_bit_equal(jax.device_get(program(tree)), (sums, tree["matrix"]))
    assert collectives(program) == expected


@pytest.mark.parametrize(
    ("size", "dtype", "check_vma", "is_swapped"),
    [
        (9, "float32", False, True),
        (9, "bfloat16", False, True),
        (4, "float32", False, False),
        (9, "float32", True, False),
    ],
)
def test_two_processes_gather_large_arrays_by_a_swap(
    between_processes, monkeypatch, size, dtype, check_vma, is_swapped
):
    monkeypatch.setattr(low_latency, "_DIRECT_BYTES", 16)
    mesh, x = Mesh(np.array(jax.devices()[:2]), ("w",)), values(2, size, dtype=dtype)
    mapped = jax.shard_map(
        lambda x: all_gather(x[0], "w"), mesh=mesh, in_specs=P("w"), out_specs=P(), check_vma=check_vma
    )
    program = jax.jit(mapped).lower(x).compile()
    assert_bit_equal([np.asarray(shard.data) for shard in program(x).addressable_shards], [x, x])
    assert collectives(program) == [0, is_swapped, not is_swapped]


@pytest.mark.long
def test_a_swap_of_joined_arrays_keeps_every_bit(between_processes):
    tree = [values(4, 5), values(4, 7, dtype="int8"), values(4, 3, 2)]
    found = over_workers(lambda x: gloo.swap(x, "w", ((0, 2), (1, 3))), 4, tree)
    assert_bit_equal(found, [x[[2, 3, 0, 1]] for x in tree])


@pytest.mark.long
@pytest.mark.parametrize(("name", "trips"), [("adamw", 2), ("scape", 2), ("onebit", 3)])
def test_a_step_is_the_same_in_few_round_trips(request, name, trips):
    mesh, rng = Mesh(np.array(jax.devices()[:4]), ("data",)), np.random.default_rng(0)
    params = {
        "w": np.ones((64, 128), np.float32),
        "v": np.ones((128, 64), np.float32),
        "bias": np.ones(5, np.float32),
    }
    batch = rng.standard_normal((8, 64), np.float32)

    def loss(params, x):
        return ((x @ params["w"] @ params["v"] / 999 - x) ** 2).mean() + (
            params["bias"] * x[:, :5].mean(0)
        ).mean()

    def train():
        step = scape_jax.make_train_step(loss, getattr(scape_jax, name)(0.01, axis_name="data"), mesh)
        state = step.place(params), step.init(params)
        for _ in range(3):
            *state, _ = step(*state, batch)
        return jax.device_get(state[0]), step.wire_bytes(), step.lower(*state, batch, final=True).compile()

    expected, expected_bytes, _ = train()
    request.getfixturevalue("between_processes")
    found, found_bytes, program = train()
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), found, expected)
    assert found_bytes == expected_bytes
    assert collectives(program) == [trips, 0, 0]
