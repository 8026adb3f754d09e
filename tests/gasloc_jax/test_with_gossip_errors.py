"""Slips around `with_gossip`. Each gets its error before the step is compiled, and the advice of the error is followed."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import mesh_of
from tests.gasloc_jax.test_errors import raises, rows
from tests.helpers import long

X = np.arange(4, dtype=np.float32)  # worker 0 has the mean 0.5, and worker 1 the mean 2.5
W = np.zeros(2, np.float32)
MEAN = gj.local_sgd("data")


@pytest.fixture(autouse=True)
def two_workers():
    with jax.set_mesh(mesh_of(data=2)):
        yield


def add(w, x):
    return w + x.mean()


def wrapped(step=add, outer=MEAN, **options):
    return gj.with_gossip(step, outer, 1, **options)


def call(step, *rest, state=W):
    step = wrapped(step)
    return step(step.init(state), *rest)


@functools.cache
def started():
    """An error leaves the state as it is, so that one serves many tests."""
    step = wrapped()
    return step, step.init(W)


@rows({
    "local_steps must be a whole number >= 1, got 0. It is the number of calls": lambda: gj.with_gossip(add, MEAN, 0),
    "local_steps must be 1 for this outer optimizer, got 2": lambda: gj.with_gossip(add, gj.dadam(axis_name="data"), 2),
    "has no axis_name, so it would exchange nothing. Write":
        lambda: wrapped(outer=gj.gasloc()).init(W),
    "has no axis_name": lambda: wrapped(outer=optax.chain(gj.gasloc())).init(W),
    "must name axes of the mesh, got 'worker'; the mesh has ('data',)":
        lambda: wrapped(outer=gj.gasloc(axis_name="worker")).init(W),
    "no state yet. Call state = step.init(state) first": lambda: wrapped()(W, X),
    "first 1 argument(s) are not what step.init or the last call returned": lambda: started()[0](W, X),
    "already holds all workers": lambda: wrapped().init(started()[1]),
    "mean must get a state of the 2 workers, got shape (3,) in argument '0/w'": lambda: started()[0].mean({"w": np.ones(3)}),
    "began with: '0' has shape (2,) and not (2, 2)": lambda: started()[0](started()[1]._replace(inner=W), X),
    "began with: it lacks '0'": lambda: started()[0](started()[1]._replace(inner={"v": W}), X),
    "divisible by the 2 devices along ('data',), got 3 in argument '1'": lambda: started()[0](started()[1], X[:3]),
    "must be called outside of jit and scan": lambda: jax.jit(started()[0])(started()[1], X),
    "wrt must name the part .. got 'weights'; it has ['w']": lambda: wrapped(wrt="weights").init({"w": W}),
    "a dict, has no floating-point parameters": lambda: wrapped().init({"count": 0}),
    "contains NaN or infinity": lambda: wrapped().init(W + np.nan),
    "contains an outer optimizer of gasloc_jax. Take that out":
        lambda: wrapped().init(W, optax.chain(optax.sgd(0.1), gj.gasloc()).init(W)),
})  # fmt: skip
def test_invalid_values_are_refused(text, call):
    with raises(ValueError, text):
        call()


@rows({
    "step must be your training step, .. got a GradientTransformationExtraArgs": lambda: wrapped(optax.sgd(0.1)),
    "outer must be an optax transformation, got gasloc, uncalled": lambda: wrapped(outer=gj.gasloc),
    "init got no arguments": lambda: wrapped().init(),
    "got a Rngs .. Move that argument before the batch": lambda: started()[0](started()[1], X, nnx.Rngs(0)),
})  # fmt: skip
def test_invalid_types_are_refused(text, call):
    with raises(TypeError, text):
        call()


@rows({
    "must return each argument .. argument 0, a dict": lambda: call(lambda w, x: x.mean(), X, state={"w": W}),
    "'0' went from float32[2] to bfloat16[2]. Cast it back": lambda: call(lambda w, x: w.astype(jnp.bfloat16), X),
})  # fmt: skip
def test_steps_that_lose_their_state_are_refused(text, call):
    with raises(TypeError, text):
        call()


def test_the_state_of_all_says_where_the_model_is():
    with raises(AttributeError, "has no attribute 'params'. step.mean(state)"):
        _ = started()[1].params


@pytest.mark.parametrize("wrap", [lambda step: step, pytest.param(jax.jit, marks=long)])
def test_a_step_that_averages_by_itself_is_refused(wrap):
    with raises(ValueError, "communicates over the workers' axis 'data', .. Remove its pmean"):
        call(wrap(lambda w, x: w + jax.lax.pmean(x.mean(), "data")), X)


def test_a_step_for_pmap_or_with_static_numbers_gets_advice():
    averaging = lambda w, x: w + jax.lax.pmean(x.mean(), "batch")  # noqa: E731
    with raises(ValueError, "jax.vmap(step, None, None, axis_name='batch', axis_size=1)"):
        call(averaging, X)
    static = jax.jit(lambda w, x, n: w + x[:n].mean(), static_argnums=2)
    with raises(ValueError, "static arguments, .. functools.partial"):
        call(static, X, 2)
    for step in (
        jax.vmap(averaging, None, None, axis_name="batch", axis_size=1),
        functools.partial(static, n=2),
    ):
        assert call(step, X).inner.tolist() == [[1.5, 1.5]] * 2


@long
def test_array_without_batch_axis_works_through_partial():
    weighted = lambda w, x, weights: w + x.mean() * weights.sum()  # noqa: E731
    with raises(ValueError, "equally many rows, got {'1': 4, '2': 2} .. functools.partial"):
        call(weighted, X, np.ones(2))
    assert call(functools.partial(weighted, weights=jnp.ones(2)), X).inner.tolist() == [[3.0, 3.0]] * 2


@long
def test_a_state_whose_parameters_have_another_name():
    state = {"weights": W, "moments": optax.trace(0.9).init(W)}
    train_step = lambda state, x: state | {"weights": add(state["weights"], x)}  # noqa: E731
    with raises(ValueError, "does not call jax.grad, .. as in wrt=['0']"):
        call(train_step, X, state=state)
    step = wrapped(train_step, wrt="weights")
    assert step(step.init(state), X).inner["weights"].tolist() == [[1.5, 1.5]] * 2


@long
def test_parameters_sharded_over_workers_are_resharded():
    with jax.set_mesh(mesh_of(data=2, model=2)):
        with raises(ValueError, "argument '0/w' is sharded .. its own copy .. over another axis"):
            wrapped().init({"w": jax.device_put(W, P("data"))})
        with raises(ValueError, "argument '0' is sharded .. its own copy"):
            call(jax.jit(add, in_shardings=(P("data"), None)), X)
        by_its_jit = jax.jit(add, in_shardings=(P("model"), P("data")))
        with raises(ValueError, "the step's jit expects argument '0' .. jax.device_put before"):
            call(by_its_jit, X)
        w = call(by_its_jit, X, state=jax.device_put(W, P("model"))).inner
        assert w.tolist() == [[1.5, 1.5]] * 2 and w.addressable_data(0).shape == (1, 1)


@long
def test_a_state_of_other_workers_is_refused():
    old = wrapped()
    state = old(old.init(W), X)
    saved, mean = jax.device_get((state, old.mean(state)))
    with jax.set_mesh(mesh_of(data=4)):
        step = wrapped()
        step.init(W)
        with raises(ValueError, "the 4 workers that step.init began with: .. give step.mean"):
            step(saved, X)
        assert step(step.init(mean), X).inner.tolist() == [[3.0, 3.0]] * 4


def test_results_that_resemble_the_state_are_disambiguated():
    with raises(TypeError, "which part is its argument 0 .. into a dict"):
        call(lambda w, x: (w * 0 + 7, add(w, x)), X)
    state, _ = call(lambda w, x: (add(w, x), {"grads": w * 0 + 7}), X)
    np.testing.assert_array_equal(state.inner, np.full((2, 2), 1.5))


@pytest.mark.parametrize("wrt", [None, nnx.PathContains("scale")])
def test_of_an_nnx_state_only_parameters_are_exchanged(wrt):
    """Adam's second moments would become negative under an outer momentum."""
    model = nnx.BatchNorm(2, rngs=nnx.Rngs(0))
    state = nnx.state((model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)))
    wrt = wrt and nnx.All(nnx.Param, wrt)
    anchor = wrapped(lambda state, x: state, wrt=wrt).init(state).anchor
    assert sorted(anchor) == (["0/scale"] if wrt else ["0/bias", "0/scale"])
