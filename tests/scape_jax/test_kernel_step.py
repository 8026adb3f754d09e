"""The GPU's step against plain JAX in cases that test_backends.py does not have, and which of the two is taken.

On CPU the operations take their references, in the order and with the buffers of the GPU.
"""

import functools
import logging

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import scape_jax
from scape_jax._scape.paper import backend_gpu
from tests.helpers import assert_bit_equal, assert_close, long, make_mesh
from tests.scape_jax.side_by_side import (
    BLOCK,
    make_batches,
    make_params,
    make_step,
    next_mask,
    on_host,
    one_program,
    run,
    specs_of,
    state_of,
)

SETTINGS = {"density": 0.1, "weight_decay": 0.1, "axis_name": "data", "block_size": BLOCK}
# One sparse leaf with a short last row, as each costs a second to compile.
LEAVES = {"w": (37, 19), "norm": (4, 32), "temperature": ()}


@pytest.fixture
def on_gpu(monkeypatch):
    """Makes the optimizer see a GPU. The operations still choose where the program is lowered, which is here."""
    monkeypatch.setattr(backend_gpu, "on_gpu", lambda: True)


def steps(num_workers, count=3, shapes=LEAVES, **settings):
    step = make_step(one_program(scape_jax.scape(1e-2, rule="paper", **(SETTINGS | settings))), num_workers)
    return run(step, make_params(shapes=shapes), make_batches(8, count, shapes=shapes))


def assert_same(got, want):
    for (params, state, metrics), (want_params, want_state, want_metrics) in zip(got, want, strict=True):
        ours, theirs = (state_of(s, scape_jax.ScaleByScapeState) for s in (state, want_state))
        exact = lambda s: (s.count, s.mask, s.next_mask, s.age, s.stats.skipped)  # noqa: E731
        assert_bit_equal(exact(ours), exact(theirs))
        assert_close(params, want_params, "params")
        assert_close(ours.h, theirs.h, "params")
        assert_close(metrics, want_metrics, "params")


@long
def test_kernel_step_works_with_only_dense_leaves(on_gpu):
    shapes = {"norm": (4, 32), "bias": (70,)}
    assert_same(steps(2, 2, shapes), steps(2, 2, shapes, implementation="xla"))


@long
def test_bfloat16_parameters_and_gradients_equal_xla(on_gpu):
    """Both engines round the parameters to bfloat16 once a step; the state stays float32."""
    params = jax.tree.map(lambda x: x.astype(jnp.bfloat16), make_params(shapes=LEAVES))

    def some(**settings):
        tx = one_program(scape_jax.scape(1e-1, rule="paper", **(SETTINGS | settings)))
        return run(make_step(tx, 2), params, make_batches(4, 3, shapes=LEAVES))

    for (got, state, _), (want, want_state, _) in zip(some(), some(implementation="xla"), strict=True):
        assert_close(got, want, "bf16")
        ours, theirs = (state_of(s, scape_jax.ScaleByScapeState) for s in (state, want_state))
        assert_bit_equal((ours.mask, ours.next_mask), (theirs.mask, theirs.next_mask))
        assert_close(ours.h, theirs.h, "params")


def updates_of(tx, check_vma, workers):
    """(updates, state) of optax' interface in a user's own shard_map."""
    mesh, params = make_mesh(workers), make_params(shapes=LEAVES)
    mapped = functools.partial(jax.shard_map, mesh=mesh, check_vma=check_vma)
    specs = specs_of(tx, params, workers)
    state = jax.jit(mapped(tx.init, in_specs=P(), out_specs=specs))(params)

    def step(params, state, grads):
        grads = jax.tree.map(lambda g: g[0], grads)
        return tx.update(grads, state, params)

    step = jax.jit(mapped(step, in_specs=(P(), specs, P("data")), out_specs=(P(), specs)))
    for batch in make_batches(workers, 3, shapes=LEAVES):
        updates, state = step(params, state, batch)
        params = optax.apply_updates(params, updates)
    return on_host((updates, state))


UPDATES = {
    "scape": functools.partial(scape_jax.scape, 1e-2, **SETTINGS),
    "scale_by_scape": functools.partial(
        scape_jax.scale_by_scape, **{k: x for k, x in SETTINGS.items() if k != "weight_decay"}
    ),
}


@long
@pytest.mark.parametrize(("name", "workers"), [("scape", 1), ("scape", 2), ("scale_by_scape", 2)])
def test_updates_under_check_vma_equal_xla(on_gpu, name, workers):
    """Types must prove that the updates are equal on all workers. One worker's dense and sparse step select differently."""
    got, state = updates_of(UPDATES[name](), True, workers)
    want, want_state = updates_of(UPDATES[name](implementation="xla"), False, workers)
    assert_close(got, want, "params")
    assert_bit_equal((state.mask, state.next_mask), (want_state.mask, want_state.next_mask))


@functools.cache
def kept_check_step(implementation):
    tx = one_program(
        scape_jax.scape(1e-2, rule="paper", skip_nonfinite="kept", implementation=implementation, **SETTINGS)
    )
    return make_step(tx, 2)


@long
@pytest.mark.parametrize("implementation", [None, "xla"], ids=["kernels", "xla"])
@pytest.mark.parametrize("value", [np.nan, 1e25])
def test_only_what_is_sent_is_checked(on_gpu, value, implementation):
    """skip_nonfinite="kept": in a sent entry it stops all workers, elsewhere that gradient counts as zero.

    1e25 is finite, but as a residual it would be sent next, overflow the norm, and stop this step and all that follow.
    """
    step = kept_check_step(implementation)
    first, second, third = make_batches(2, 3, shapes=LEAVES)
    params, state = make_params(shapes=LEAVES), step.init(make_params(shapes=LEAVES))
    params, state, _ = on_host(step(params, state, first))
    sent = next_mask(state_of(state, scape_jax.ScaleByScapeState), params, 2, density=0.1)["w"]
    assert 0 < sent.sum() < sent.size

    def spoilt(entry, value):
        batch = on_host(second)
        batch["w"][(1, *entry)] = value  # the second worker's gradient
        return batch

    kept, free = (tuple(np.argwhere(mask)[-1]) for mask in (sent, ~sent))
    after, after_state, metrics = on_host(step(params, state, spoilt(kept, value)))
    assert int(metrics["skipped"]) == 1
    assert_bit_equal(after, params)
    scape_state = lambda s: state_of(s, scape_jax.ScaleByScapeState)._replace(stats=None)  # noqa: E731
    assert_bit_equal(scape_state(after_state), scape_state(state))
    runs = []
    for gradient in (value, 0.0):
        run = step(params, state, spoilt(free, gradient))
        runs.append(on_host(step(*run[:2], third)))
    assert_bit_equal(*runs)
    assert int(runs[0][2]["skipped"]) == 0
    assert np.isfinite(scape_state(runs[0][1]).h["w"]).all()


def traced_kernels(**settings):
    """Whether a traced step holds kernels."""
    tx = scape_jax.scape(
        1e-2, rule="paper", density=0.1, block_size=settings.pop("block_size", BLOCK), **settings
    )
    params = {"w": jnp.zeros((8, 64))}
    update = functools.partial(tx.update, level=tx.final_level)
    return "pallas_kernels_note" in str(
        jax.make_jaxpr(update)(params, jax.eval_shape(tx.init, params), params)
    )


@long
def test_kernels_are_traced_only_for_gpus(on_gpu, monkeypatch, caplog):
    """A CPU run must not pay for tracing them; a setting that no kernel takes falls back with one line."""
    backend_gpu._log_fallback.cache_clear()  # another test may have logged the same line
    assert traced_kernels()
    assert not traced_kernels(implementation="xla")
    with caplog.at_level(logging.WARNING, logger="scape_jax"):
        assert not traced_kernels(block_size="leaf")
        assert not traced_kernels(block_size="leaf")
        assert not traced_kernels(block_size=96)
    assert [record.message for record in caplog.records] == [
        "scape: plain JAX instead of kernels: block_size='leaf', whose rows may have any length.",
        "scape: plain JAX instead of kernels: block_size=96, no power of two up to 8192.",
    ]
    monkeypatch.undo()
    assert not traced_kernels()


@long
def test_too_many_kept_entries_for_one_payload_go_the_plain_way(on_gpu, monkeypatch, caplog):
    """Positions in the payload are int32. Here the limit is lower than what is kept."""
    monkeypatch.setattr(backend_gpu, "MAX_KEPT", 10)
    assert_same(steps(2, 2), steps(2, 2, implementation="xla"))
    assert "a device keeps more than 10 entries" in caplog.text


def test_a_named_kernel_runs_or_says_why_not():
    with pytest.raises(NotImplementedError, match="lowered for cpu"):
        steps(1, count=2, implementation="pallas")
