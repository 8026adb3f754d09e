"""Streaming: fragments dealt by layer, and exchanges that arrive late, against masks and float64 in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax._round.fragments import Fragments
from tests.gasloc_jax.side_by_side import (
    SHAPES,
    gradient_of,
    make_batches,
    make_params,
    make_round,
    on_host,
    stacked,
    start_workers,
)
from tests.helpers import assert_close
from tests.reference import gossip as ref

NESTEROV = optax.sgd(0.95, 0.4, nesterov=True)


def masks(count: int) -> list[dict[str, np.ndarray]]:
    """Layers f, f + F, ..; of other leaves the f-th of F runs of rows."""
    out = []
    for f in range(count):
        fragment = {}
        for path, shape in SHAPES.items():
            size = shape[0] if shape else 1
            rows = np.arange(size)
            share = -(-size // count)
            on = rows % count == f if path.startswith("layers") else rows // share == f
            fragment[path] = np.broadcast_to(
                on.reshape(-1, *[1] * (len(shape) - 1)) if shape else on[0], shape
            )
        out.append(fragment)
    return out


def test_fragments_have_near_equal_bytes():
    """Of a model of 12 layers whose embedding is larger than a layer: all within a layer of the F-th part."""
    params = {
        "embed": jax.ShapeDtypeStruct((1000, 16), jnp.float32),
        "layers": {
            "kernel": jax.ShapeDtypeStruct((12, 16, 64), jnp.float32),
            "bias": jax.ShapeDtypeStruct((12, 64), jnp.float32),
        },
    }
    size = lambda tree: sum(x.size for x in jax.tree.leaves(tree))  # noqa: E731
    for count in (2, 4, 5, 12):
        part = jax.eval_shape(Fragments(count).take, params, jnp.int32(0))
        assert 0 <= size(part) - size(params) / count <= 16 * 64 + 64 + 16
    round = gj.make_round(
        gj.make_local_step(lambda p, b: 0.0, optax.sgd(0.1)),
        gj.gasloc(axis_name="worker"),
        gj.make_mesh(8),
        fragments=4,
    )
    assert round.wire_bytes(params) == size(params)  # 4 bytes an entry, a quarter of the entries


def nesterov() -> ref.Optax:
    return ref.Optax(lambda: ref.Sgd(0.95, 0.4, True), 4)


# name -> (fragments, delay, local steps, outer). test_backends.py has the other methods, on a model of one leaf.
STREAMS = {
    # As many graphs as fragments: counted by rounds, each fragment would always meet over the same graph.
    "late, graphs in turn": (2, 1, [3, 2, 4, 3], lambda: gj.gasloc(NESTEROV, gj.exponential(), "worker")),
    "fragments of one layer": (3, 0, [3, 1, 2, 3], lambda: gj.gasloc(axis_name="worker")),
    "delay": (1, 2, [3, 4, 3, 4], lambda: gj.gasloc(axis_name="worker")),
    "diloco": (3, 1, [3] * 4, lambda: gj.diloco(axis_name="worker")),
}  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize("name", STREAMS)
def test_streaming_matches_reference(name):
    count, delay, steps, make_outer = STREAMS[name]
    outer = make_outer()
    round = make_round(outer, 4, optax.sgd(0.05, momentum=0.5), fragments=count, delay=delay)
    workers = start_workers(
        4,
        lambda: ref.Sgd(0.05, 0.5),
        [nesterov() for _ in range(count)],
        fragments=masks(count),
        delay=delay,
    )
    state, pool = round.init(make_params()), outer.pool(4)
    for t in range(10):
        batches = make_batches(4, 4, seed=t)
        state, _ = round(state, batches, steps)
        matrix = pool.matrix(t // count if pool.in_turn else t)
        workers.round(gradient_of(batches), matrix, steps)
        for got, want in ((state.params, workers.params), (state.anchor, workers.anchors)):
            assert_close(on_host(got), stacked(want), "params", terms=t + 1, dtype=jnp.float32)
    assert {x._cache_size() for x in round._programs.values()} == {1}
    assert np.asarray(state.outer.round).reshape(4, count).sum(1).tolist() == [10] * 4


@pytest.mark.sampled
@pytest.mark.parametrize(("fragments", "delay"), [(3, 2), (2, 0)])
def test_halves_equal_the_round(fragments, delay):
    """With a delay the exchange comes first; compressed, so that residuals of fragments are in it."""
    outer = gj.gasloc(axis_name="worker", payload_dtype=jnp.int8, payload_block_size=16)
    round = make_round(outer, 3, optax.sgd(0.05), fragments=fragments, delay=delay)
    state, other = round.init(make_params()), round.init(make_params())
    for t in range(4):
        batches = make_batches(3, 3, seed=t)
        state, _ = round(state, batches, 3)
        if delay:
            other, _ = round.local(round.exchange(other), batches, 3)
        else:
            other = round.exchange(round.local(other, batches, 3)[0])
    # int8 may round a tie the other way where the compiler contracted another product and sum.
    assert_close(on_host(other.params), on_host(state.params), "bf16", terms=4)


def test_delayed_exchange_keeps_what_was_learned_meanwhile():
    """One parameter, H = 2, D = 1, outer SGD(1): each worker adds 1 a step, and only disagreement is taken away."""
    step = gj.LocalStep(
        lambda params: (), lambda params, state, batch: ({"w": params["w"] + batch}, state, {})
    )
    mesh = gj.make_mesh(2, devices=jax.devices()[:2])
    round = gj.make_round(step, gj.local_sgd("worker"), mesh, delay=1)
    state = round.init({"w": jnp.zeros(())})
    drift = np.array([[1.0, 1.0], [3.0, 3.0]], np.float32)
    for wanted in ([2.0, 6.0], [6.0, 10.0], [10.0, 14.0]):
        # The first exchange finds equal workers; each later one moves both to the mean of the round before.
        state, _ = round(state, drift, 2)
        assert np.asarray(state.params["w"]).tolist() == wanted


@pytest.mark.long
def test_non_finite_worker_is_reset_with_fragments_and_delay():
    """All of the worker's fragments come back, not only the one that is exchanged next."""
    round = make_round(gj.gasloc(axis_name="worker"), 4, optax.adamw(0.02), fragments=2, delay=1)
    state = round.init(make_params())
    for t in range(6):
        batches = make_batches(4, 2, seed=t)
        if t == 2:
            batches["scale"][3, 1, 0] = np.nan
        state, metrics = round(state, batches, 2)
        assert np.asarray(metrics["skipped"]).tolist() == [0, 0, 0, int(t == 2)]
        for path, x in jax.tree_util.tree_flatten_with_path(state)[0]:
            assert np.isfinite(np.asarray(x)).all(), (t, jax.tree_util.keystr(path))


@pytest.mark.parametrize(
    ("size", "rows"),
    [(6, [[0, 3], [1, 4], [2, 5]]), (7, [[0, 3, 6], [1, 4, 6], [2, 5, 6]]), (1, [[0], [0], [0]])],
)
def test_listed_layers_keep_the_rows_of_stored_outer_states(size, rows):
    fragments, tree = Fragments(3), {"layers": [np.arange(size, dtype=np.float32)]}
    for f in range(3):
        taken = jax.jit(fragments.take)(tree, f)
        assert taken["layers"][0].tolist() == rows[f]
        put = jax.jit(fragments.put)(tree, jax.tree.map(lambda x: x + 10, taken), f)
        assert put["layers"][0].tolist() == [i + 10 * (i % 3 == f) for i in range(size)]


@pytest.mark.long
@pytest.mark.parametrize(
    "nest",
    [lambda a, b: {"layers": [a, b]}, lambda a, b: {"layers": {"hidden": a, "out": b}}, lambda a, b: (a, b)],
    ids=["list", "dict", "no layers"],
)
def test_the_program_of_unstacked_layers_does_not_grow_with_their_width(nest):
    def lines(width):
        params = nest(np.ones((width, width), np.float32), np.ones(1, np.float32))
        step = gj.make_local_step(lambda params, x: optax.tree.sum(params) * x, optax.sgd(0.1))
        round = gj.make_round(step, gj.diloco(axis_name="worker"), 2, fragments=2)
        batches = round.place(np.ones((2, 2), np.float32))
        return round.lower(round.abstract_state(params), batches).as_text().count("\n")

    assert lines(8) == lines(64)
