"""What shows only with many leaves or after many steps."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from _scape_common.arrays import shared_code
from scape_jax._compress import layout, series
from tests.helpers import assert_bit_equal, assert_close, long
from tests.scape_jax.compress_cases import assert_nearly_all_close
from tests.scape_jax.contract_table import COMMUNICATING
from tests.scape_jax.side_by_side import linear_loss, make_batches, make_params, make_step, on_host, run

SHAPES = {"w": (40, 32), "kept": (8, 16), "bias": (5,)}
# One setting of each rule.
LATE = [
    "scape warm-up decay",
    "scape paper index decay",
    "compress",
    "whitened onebit",
    "onebit warm-up decay",
    "adamw",
    "topk adams",
    "demo",
    "sparseloco",
    "distributed_lion",
]


def lowered(tx, leaves, shape):
    step, params = make_step(tx, 2), [jax.ShapeDtypeStruct(shape, jnp.float32)] * leaves
    batch = [jax.ShapeDtypeStruct((2, *shape), jnp.float32)] * leaves
    return step.lower(step.abstract_params(params), step.abstract_state(params), batch, final=True)


@long
def test_another_large_leaf_adds_no_codec_to_the_program_of_compress():
    few, more = (lowered(COMMUNICATING["compress"]("data"), n, (4096, 14336)).as_text() for n in (4, 8))
    assert few.count("dot_general") == more.count("dot_general") > 0


@pytest.mark.parametrize("layers", [1, 7, 32, 80, 127])
def test_compress_has_few_groups_of_bounded_size_at_any_depth(layers):
    shapes = [(4096, 4096), (4096, 1024)] * 2 + [(4096, 14336), (4096, 14336), (14336, 4096)]
    stacks = layout.leaf_stacks([jax.ShapeDtypeStruct(x, jnp.float32) for x in shapes * layers])
    groups = layout.group_by_shape(stacks)
    assert sorted(i for x in groups for i in x.members) == list(range(7 * layers))
    assert len(groups) <= 32
    assert max(x.stack.entries for x in groups) <= max(4096 * 14336, sum(x.entries for x in stacks) // 16)
    if layers in (32, 80):  # each further stack would have kernels of its own
        assert len({x.stack for x in groups}) == 3


@long
@pytest.mark.parametrize("implementation", [None, "xla"])
def test_the_compiled_program_of_scape_is_linear_in_the_leaves(implementation):
    tx = scape_jax.scape(1e-3, rule="paper", axis_name="data", implementation=implementation)
    few, more = (lowered(tx, n, (64, 128)).compile().as_text().count("\n") for n in (20, 40))
    assert more < 2.1 * few


@long
@pytest.mark.parametrize("devices", [3, 1])
def test_groups_that_share_their_code_keep_their_results(devices, monkeypatch):
    monkeypatch.setattr(shared_code, "GROUP_ENTRIES", 2 * 40 * 32)
    shapes = {"a": (40, 32), "b": (32, 40), "c": (40, 32), "d": (40, 32)}
    results, mesh = [], scape_jax.shared_mesh({"data": 3}, devices=jax.devices()[:devices])
    for least in (2, 100):
        monkeypatch.setattr(series, "MIN_GROUPS", least)
        monkeypatch.setattr(shared_code, "_MIN_REPEATS", least - 1)
        step = scape_jax.make_train_step(linear_loss, COMMUNICATING["compress"]("data"), mesh)
        zeros = jax.tree.map(np.zeros_like, make_params(0, shapes))
        params, (state, _), _ = run(step, zeros, make_batches(3, 3, shapes=shapes))[-1]
        results.append((params, state.residual, state.memory))
    jax.tree.map(assert_nearly_all_close, *results)


@long
@pytest.mark.parametrize("name", ["scape", "scape paper", "onebit"])
def test_hidden_offsets_keep_the_results(name, monkeypatch):
    results = []
    for least in (0, 100):
        monkeypatch.setattr(shared_code, "_MIN_REPEATS", least)
        results.append(
            run(make_step(COMMUNICATING[name]("data"), 2), make_params(), make_batches(2, 3))[-1][0]
        )
    assert_close(*results)


def decayed_weights(steps, **options):
    """Each step takes a fifth off the weights, so that their scale would underflow in step 392."""
    mask = {"w": True, "kept": False, "bias": True}
    tx = scape_jax.scape(
        0.01, weight_decay=20.0, weight_decay_mask=mask, block_size=64, axis_name="data", **options
    )
    step = make_step(tx, 2)
    params, state, _ = run(step, make_params(0, SHAPES), make_batches(2, steps, shapes=SHAPES))[-1]
    return on_host((step.weights(params, state), tx.sharded.weights(params, state) if options else params))


def test_sharded_weights_survive_any_amount_of_decay():
    assert_close(decayed_weights(450, sharded=jnp.float32), decayed_weights(450), terms=450)


@long
def test_a_bfloat16_copy_gathers_no_error_from_any_amount_of_decay():
    exact, copy = decayed_weights(120, sharded=True)
    np.testing.assert_allclose(copy["w"], exact["w"], rtol=0.012)
    assert_close(exact, decayed_weights(120)[0], terms=120)


@pytest.mark.sampled
@pytest.mark.parametrize("name", LATE)
def test_late_steps_equal_earlier_ones(name):
    """Bias corrections have ended at all these counts, which all periods divide. The last is beyond float32's integers."""
    step, batches = make_step(COMMUNICATING[name]("data"), 2), make_batches(2, 6, shapes=SHAPES)
    start, results = run(step, make_params(0, SHAPES), batches)[-1], []
    fades = name == "scape warm-up decay"  # whose early corrections fall as 1 / t
    for count in (100_000, 10_000_000, 1_000_000_000)[fades:]:
        params, state = start[0], optax.tree.set(start[1], count=np.int32(count))
        for batch in batches:
            params, state, _ = on_host(step(params, state, batch))
        assert {int(x) for _, x in optax.tree.get_all_with_path(state, "count")} == {count + 6}
        results.append((params, optax.tree.set(state, count=np.int32(0))))
        if fades:
            jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-5), params, results[0][0])
        else:
            assert_bit_equal(results[-1], results[0])
