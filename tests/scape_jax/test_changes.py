"""A user changes something between two steps: a setting, the mesh or the weights. The run stays right, or is refused."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx, serialization

import scape_jax
from pallas_kernels import _dispatch
from scape_jax._core.exchange import communicating_states
from scape_jax._scape import decay_factor
from scape_jax._scape.migration import ShardedCompensatedState
from tests.helpers import assert_bit_equal, assert_close, long, make_mesh, marked_long
from tests.pallas_kernels import triton_on_cpu
from tests.scape_jax.own_steps import tree_step
from tests.scape_jax.side_by_side import (
    linear_loss,
    make_batches,
    make_params,
    make_step,
    mask_in_use,
    on_host,
)

SHAPES = {"kernel": (37, 19), "bias": (7,)}
SCAPE = functools.partial(
    scape_jax.scape, 0.01, density=0.25, block_size=64, density_warmup_steps=0, axis_name="data"
)
PAPER = functools.partial(SCAPE, rule="paper")


def paper_by_triton(**options):
    if not triton_on_cpu.AVAILABLE:
        pytest.skip("Triton is not installed: make gpu-compile")
    return PAPER(implementation="triton", **options)


METHODS = {
    "scape": SCAPE,
    "sharded": functools.partial(SCAPE, sharded=True),
    "paper": PAPER,
    "paper by indices": functools.partial(PAPER, codec="index"),
    "paper triton": paper_by_triton,
    "paper sharded": functools.partial(PAPER, sharded=True),
    "onebit": functools.partial(scape_jax.onebit, 0.01, density=0.5, block_size=128, axis_name="data"),
    **{
        name: functools.partial(getattr(scape_jax, name), 0.01, density=0.25, block_size=64, axis_name="data")
        for name in ("topk", "demo", "sparseloco")
    },
    **{
        name: functools.partial(getattr(scape_jax, name), 0.01, axis_name="data")
        for name in ("adams", "adamw", "distributed_lion")
    },
    "compress": lambda bits=2: optax.chain(scape_jax.compress("data", bits), optax.adam(0.01)),
}
# Setting -> another value. The first is the riskiest, and is always tried.
CHANGES = {
    "density": 0.0625,
    "bits": 4,
    "block_size": 32,
    "codec": "bitmap",
    "density_warmup_steps": 9,
    "dense": lambda path: True,
    "weight_decay": 0.5,
    "b1": 0.5,
    "skip_spike": 100.0,
    "payload_dtype": jnp.bfloat16,
}


@_dispatch.interpret_mode()
def train(tx, params, state=None, steps=3, shapes=SHAPES):
    step = make_step(tx, 2)
    state = step.init(params) if state is None else state
    for batch in make_batches(2, steps, shapes=shapes):
        params, state, _ = step(params, state, batch)
    return params, state


def assert_replicas_equal(params):
    for x in jax.tree.leaves(params):
        first, *others = (np.asarray(shard.data) for shard in x.addressable_shards)
        assert np.isfinite(first.astype("f")).all()
        assert others and all(np.array_equal(first, other) for other in others)


def accepts(method, name):
    try:
        return bool(method(**{name: CHANGES[name]}))
    except TypeError, ValueError:
        return False


@pytest.mark.parametrize("name", marked_long(METHODS, *list(METHODS)[1:]))
def test_after_any_change_of_a_setting_the_workers_stay_equal_or_it_is_refused(name):
    method, rng = METHODS[name], np.random.default_rng(list(METHODS).index(name))
    first, *others = [x for x in CHANGES if accepts(method, x)]
    converted = 0
    for setting in (first, *rng.permutation(others)[: 2 * (name != "scape")]):
        for before, after in (({}, {setting: CHANGES[setting]}), ({setting: CHANGES[setting]}, {})):
            params, state = train(method(**before), make_params(shapes=SHAPES))
            try:
                assert_replicas_equal(train(method(**after), params, state)[0])
                converted += 1
            except ValueError as error:
                assert setting != "density" and ("does not fit" in str(error) or "master" in str(error))
    assert converted >= 2


@pytest.mark.sampled
@pytest.mark.parametrize("density", [0.05, 0.5])
@pytest.mark.parametrize("name", ["scape", "paper", "paper by indices"])
def test_no_gradient_is_lost_or_sent_twice_when_the_density_changes(name, density):
    """With b1 = 0, what a step sends and what it keeps add up to its gradient and the residual."""
    method = functools.partial(METHODS[name], b1=0.0, clip_norm=None, payload_dtype="float32")
    params, old = on_host(train(method(), make_params(shapes=SHAPES)))
    new = on_host(train(method(density=density), params, old, steps=1)[1])
    was_sent, is_sent = (mask_in_use(x, params)["kernel"] for x in (old, new))
    unsent = np.where(was_sent, 0.0, old.h["kernel"].mean(0)) + make_batches(2, 1, shapes=SHAPES)[0][
        "kernel"
    ].mean(0)
    if (
        name == "scape"
    ):  # whose moment is so far the mean of the gradients that have waited, and not their sum
        unsent /= np.where(is_sent, old.age["kernel"] + 1, 1)
    np.testing.assert_allclose(new.h["kernel"].mean(0), unsent, atol=1e-5)
    assert is_sent.mean() == pytest.approx(density, abs=0.004)


def restore(store, saved, like, folder):
    if store == "flax":
        return serialization.from_bytes(like, serialization.to_bytes(saved))
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "state", saved)
        return checkpointer.restore(folder / "state", like)


@pytest.mark.sampled
@pytest.mark.parametrize("store", ["orbax", "flax"])
@pytest.mark.parametrize(("before", "after"), [(0.25, 1.0), (1.0, 0.25)])
def test_a_dense_run_goes_on_as_a_sparse_one_and_back(before, after, store, tmp_path):
    """Orbax drops the masks without a word, and leaves the residuals where the dense run has its moment."""
    params, state = train(SCAPE(density=before), make_params(shapes=SHAPES))
    state = restore(store, state, make_step(SCAPE(density=after), 2).init(params), tmp_path)
    params, state = train(SCAPE(density=after), params, state)
    assert_replicas_equal(params)
    assert state.count == 6


@pytest.mark.parametrize(
    "name",
    marked_long(
        ["scape", "paper", "paper by indices", "paper triton"], "paper", "paper by indices", "paper triton"
    ),
)
@_dispatch.interpret_mode()
def test_a_state_of_workers_with_two_devices_goes_on_with_one(name):
    shapes, tx = {"kernel": (64, 64)}, METHODS[name]()
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("data", "model"))
    step = scape_jax.make_train_step(linear_loss, tx, mesh, param_specs=jax.P(None, "model"))
    params = make_params(shapes=shapes)
    state = step.init(params)
    for batch in make_batches(2, 3, shapes=shapes):
        params, state, _ = step(params, state, batch)
    assert_replicas_equal(train(tx, *on_host((params, state)), shapes=shapes)[0])


@long
def test_moments_that_differ_only_by_rounding_are_kept():
    """Workers on unlike hardware must not restart their momentum in every step."""
    params, state = on_host(train(PAPER(), make_params(shapes=SHAPES)))
    rounded = state._replace(h={k: np.stack([x[0], np.nextafter(x[1], 9)]) for k, x in state.h.items()})
    assert_close(*(on_host(train(PAPER(), params, x, steps=1)[0]) for x in (rounded, state)), "params")


PRE_NORM = {"PreNorm_0/Dense_0/kernel": (32, 32), "PreNorm_0/LayerNorm_0/scale": (4, 32)}


@pytest.mark.parametrize("name", ["scape", "sharded", "paper", "topk", "demo", "sparseloco"])
def test_kernels_below_a_module_that_is_named_like_a_norm_are_compressed(name):
    params = make_params(shapes=PRE_NORM)
    renamed = {path.replace("PreNorm", "Block"): x for path, x in params.items()}
    assert METHODS[name]().wire(params, num_workers=2) == METHODS[name]().wire(renamed, num_workers=2)


@pytest.mark.sampled
@pytest.mark.parametrize("store", ["orbax", "flax"])
def test_a_stored_state_in_which_they_were_dense_and_not_whitened_goes_on(store, tmp_path):
    params, whiten = make_params(shapes=PRE_NORM), scape_jax.whiten(axis_name="data")
    params, state = train(SCAPE(dense=lambda path: True), params, shapes=PRE_NORM)
    old, tx = on_host(params), optax.chain(whiten, SCAPE())
    like = make_step(tx, 2).init(params)
    unwhitened = scape_jax.WhitenState(state.count, *[dict.fromkeys(params)] * 3)
    params, state = train(tx, params, restore(store, (unwhitened, state), like, tmp_path), shapes=PRE_NORM)
    assert jax.tree.structure(state) == jax.tree.structure(like)
    assert_replicas_equal(params)
    assert all(0.01 < np.abs(np.float32(params[path]) - x).max() < 0.2 for path, x in old.items())


@pytest.mark.parametrize("name", ["onebit", "paper sharded"])
def test_methods_whose_stored_shapes_depend_on_it_send_them_densely_and_say_so(name):
    params = make_params(shapes=PRE_NORM)
    with pytest.warns(UserWarning, match="1 matrices like norm scales, such as 'PreNorm_0/Dense_0/kernel'"):
        METHODS[name](axis_name=None).init(params)
    METHODS[name](axis_name=None, dense=lambda path: "PreNorm" in path).init(params)


def test_a_module_of_nnx_keeps_the_arrays_that_its_stored_state_has():
    model = nnx.Dict(PreNorm=nnx.Linear(16, 16, rngs=nnx.Rngs(0)))
    with pytest.warns(UserWarning, match="PreNorm/kernel"):
        optimizer = nnx.Optimizer(
            model, optax.chain(scape_jax.whiten(), PAPER(axis_name=None)), wrt=nnx.Param
        )
    assert not jax.tree.leaves((optimizer.opt_state[0].factor, optimizer.opt_state[1].mask))


def test_kernels_of_nnx_below_a_module_that_is_named_like_a_norm_are_compressed():
    model = nnx.Dict(PreNorm=nnx.Linear(16, 16, rngs=nnx.Rngs(0)))
    optimizer = nnx.Optimizer(model, SCAPE(axis_name=None), wrt=nnx.Param)
    assert [x.shape for x in jax.tree.leaves(optimizer.opt_state.age)] == [(16, 16)]


def test_an_optimizer_of_nnx_whose_state_would_grow_gets_advice():
    model = nnx.Linear(16, 16, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, SCAPE(density=1.0, axis_name=None), wrt=nnx.Param)
    optimizer.tx = SCAPE(axis_name=None)
    with pytest.raises(ValueError, match=r"Make a new nnx\.Optimizer"):
        nnx.jit(lambda model, optimizer: optimizer.update(model, nnx.state(model)))(model, optimizer)


def test_any_number_of_ticks_adds_one_rounding_error():
    start = np.arange(0x3000, 0x3200, dtype=np.uint16).view(jnp.bfloat16) * np.array(
        [[1], [-1]], jnp.bfloat16
    )
    fold, x = jax.jit(decay_factor.fold_scale), start
    for ticks in range(1, 200):
        scale, x = fold(np.float32(2 ** (-1 / 88)), x)
        np.testing.assert_allclose(np.float64(x) * scale, np.float64(start) * 2 ** (-ticks / 88), rtol=0.0075)
    special = np.array([0.0, -0.0, np.inf, np.nan], jnp.bfloat16)
    assert_bit_equal(fold(np.float32(0.5), special)[1], special)


def test_the_returned_copy_is_the_model_whatever_the_decay_was_and_becomes():
    params, state, decayed = make_params(shapes=SHAPES), None, 1.0
    for decay in (3.0, 0.0):
        tx = SCAPE(sharded=True, weight_decay=decay, density=0.02)
        params, state = train(tx, params, state, steps=20)
        exact, decayed = make_step(tx, 2).weights(params, state), decayed * (1 - 0.01 * decay) ** 20
        assert np.linalg.norm(np.float32(params["kernel"]) - exact["kernel"]) < 0.006 * np.linalg.norm(
            exact["kernel"]
        )
        assert np.median(exact["kernel"] / make_params(shapes=SHAPES)["kernel"]) == pytest.approx(
            decayed, rel=0.02
        )


@long
@pytest.mark.parametrize("decay", [0.1, 0.0])
def test_a_stored_copy_that_the_whole_decay_divided_goes_on(decay):
    tx = SCAPE(sharded=jnp.float32, weight_decay=decay)
    params, state = on_host(train(tx, make_params(shapes=SHAPES)))
    stored = state._replace(
        scale=state.scale / 8, master=state.master | {"kernel": 8 * state.master["kernel"]}
    )
    results = [train(tx, *x) for x in ((params | {"kernel": 8 * params["kernel"]}, stored), (params, state))]
    assert_close(*(on_host(x[0]) for x in results), "params")


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float32])
def test_weights_that_are_loaded_after_init_are_trained(dtype):
    tx, loaded = SCAPE(sharded=dtype), {k: 1.01 * x for k, x in make_params(shapes=SHAPES).items()}
    step = make_step(tx, 2)
    state = step.init(make_params(shapes=SHAPES))
    np.testing.assert_allclose(step.weights(loaded, state)["kernel"], loaded["kernel"], rtol=0.004)
    got, want = (step.weights(*train(tx, loaded, x))["kernel"] for x in (state, None))
    np.testing.assert_allclose(got, want, rtol=0.004, atol=1e-3)


SHARDED = functools.partial(SCAPE, sharded=True, weight_decay=0.5)
CHAINS = {
    "after another": lambda: optax.chain(optax.scale(1.0), SHARDED()),
    "alone": lambda: optax.chain(SHARDED()),
    "injected": lambda: optax.inject_hyperparams(lambda eps: SHARDED(eps=eps))(1e-8),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", CHAINS)
def test_sharded_weights_in_a_chain_train_as_they_do_alone(name):
    params = make_params(shapes=SHAPES)
    got, want = (on_host(make_step(tx, 2).weights(*train(tx, params))) for tx in (CHAINS[name](), SHARDED()))
    assert_close(got, want, "params")


def test_nothing_may_follow_sharded_weights():
    with pytest.raises(ValueError, match="must be last"):
        make_step(optax.chain(SHARDED(), optax.scale(2.0)), 2).init(make_params(shapes=SHAPES))


EMBEDDED = {"embed": (16, 8), "kernel": (8, 16)}


def own_steps(tx, batches):
    with jax.set_mesh(make_mesh(2)):
        params = jax.device_put(make_params(shapes=EMBEDDED), jax.P())
        state, step = tx.init(params), tree_step(tx, linear_loss)
        for batch in batches:
            params, state, _ = step(params, state, batch)
    return on_host((params, state))


@long
def test_a_rate_for_the_embedding_a_decay_mask_and_a_schedule_clip_and_skip_once():
    def tx(factor):
        options = dict(weight_decay=0.1, weight_decay_mask={"embed": False, "kernel": True}, block_size=64)
        scape = scape_jax.scape(optax.cosine_decay_schedule(0.01, 10), axis_name="data", **options)
        return optax.chain(scape, optax.masked(optax.scale(factor), {"embed": True, "kernel": False}))

    batches, start = make_batches(2, 3, shapes=EMBEDDED), make_params(shapes=EMBEDDED)
    batches[2]["embed"][1, 0, 0] = np.nan
    (fast, state), (slow, _) = own_steps(tx(5.0), batches), own_steps(tx(1.0), batches[:2])
    assert communicating_states(state)[0].stats.skipped == 1
    np.testing.assert_allclose(
        fast["embed"] - start["embed"], 5 * (slow["embed"] - start["embed"]), atol=1e-5
    )
    assert_close(fast["kernel"], slow["kernel"], "params")


def trace_own_step(tx):
    with jax.set_mesh(make_mesh(2)):
        params, (batch,) = make_params(shapes=EMBEDDED), make_batches(2, 1, shapes=EMBEDDED)
        tree_step(tx, linear_loss).lower(params, jax.eval_shape(tx.init, params), batch)


def test_skip_spike_is_switched_off_together_with_the_loss():
    with jax.set_mesh(make_mesh(2)):
        params, (batch,) = make_params(shapes=EMBEDDED), make_batches(2, 1, shapes=EMBEDDED)
        state = jax.eval_shape(SCAPE(skip_spike=1.0).init, params)
        assert (
            jax.eval_shape(tree_step(SCAPE(), linear_loss), params, state, batch)[1].stats.usual_loss is None
        )


def test_two_optimizers_in_a_partition_get_advice():
    labels = {"embed": "a", "kernel": "b"}
    with pytest.warns(UserWarning, match="decides alone whether to skip.*optax.masked"):
        trace_own_step(optax.partition({"a": SCAPE(), "b": SCAPE()}, labels))
    trace_own_step(optax.partition({"a": SCAPE(), "b": optax.set_to_zero()}, labels))


@pytest.mark.sampled
@pytest.mark.parametrize(("store", "specs"), [("orbax", jax.P(None, "model")), ("flax", None)])
def test_a_stored_state_with_sharded_moments_and_ages_is_migrated(store, specs, tmp_path):
    """Those are flat shards of each device's part of a parameter, here with one row for each worker."""
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("data", "model"))
    params, devices = {"kernel": np.zeros((16, 8 * (1 + bool(specs))), np.float32)}, 1 + bool(specs)
    step = scape_jax.make_train_step(linear_loss, SCAPE(sharded=True), mesh, param_specs=specs)
    new, entries = step.init(params), np.arange(params["kernel"].size).reshape(16, -1)
    shards = np.concatenate([x.reshape(2, 64) for x in np.split(entries, devices, axis=1)], axis=1)
    old = ShardedCompensatedState(
        **on_host(new._asdict()) | {"count": np.int32(7), "age": {"kernel": np.uint8(shards)}},
        next_mask={"kernel": np.zeros((2, 2 * devices), np.uint32)},
        moment={"kernel": np.float32(shards)},
        second=None,
    )
    load = functools.partial(restore, store, on_host(old), folder=tmp_path)
    found = scape_jax.migrate_state(new, load, "compensated")
    assert found.count == 7 and jax.tree.structure(found) == jax.tree.structure(new)
    np.testing.assert_array_equal(found.age["kernel"], entries)
    np.testing.assert_array_equal(found.h["kernel"], [entries, entries])
