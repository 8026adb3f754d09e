"""`with_gossip` takes states as they are: Equinox models, abstract ones, and replicas on the devices of a node."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import gasloc_jax as gj
from tests.gasloc_jax import own_steps as own
from tests.gasloc_jax.own_steps import TX, batch_of, on_host, plain_params, plain_step
from tests.gasloc_jax.side_by_side import mesh_of
from tests.gasloc_jax.test_with_gossip_errors import two_workers  # noqa: F401
from tests.helpers import assert_bit_equal, assert_close, long, marked_long

X, KEY = batch_of(0)["x"], jax.random.key(0)


def gossip(step, **options):
    return gj.with_gossip(step, gj.gasloc(axis_name="data", **options), 2)


class Net(eqx.Module):
    scale: float
    mlp: eqx.nn.MLP  # with functions among its leaves
    dropout: eqx.nn.Dropout

    def __call__(self, x, key):
        return self.dropout(self.scale * self.mlp(x), key=key)


def equinox_step(model, opt_state, x, key):
    loss_fn = lambda model: ((jax.vmap(model)(x, jax.random.split(key, len(x))) - x) ** 2).mean()  # noqa: E731
    loss, grads = eqx.filter_value_and_grad(loss_fn)(model)
    updates, opt_state = TX.update(grads, opt_state)
    return eqx.apply_updates(model, updates), opt_state, loss


@pytest.mark.parametrize("jit", [eqx.filter_jit, pytest.param(lambda step: step, marks=long)])
def test_the_numbers_flags_and_functions_of_an_equinox_model_stay_static(jit):
    model = Net(0.25, eqx.nn.MLP(8, 8, 8, 1, key=KEY), eqx.nn.Dropout(0.5))
    step = gossip(jit(equinox_step))
    state = step.init(model, TX.init(eqx.filter(model, eqx.is_array)))
    for _ in range(2):
        *state, _ = step(*state, X, KEY)
    mean = eqx.nn.inference_mode(step.mean(state[0]))
    assert (type(mean.scale), mean.scale, mean.dropout.p) == (float, 0.25, 0.5)
    assert str(step).startswith("exchanged: 144 entries in 0\n")
    *_, loss = step(eqx.nn.inference_mode(state[0]), state[1], X, KEY)
    assert np.isfinite(loss)


class Counting(eqx.Module):
    w: jax.Array
    count: int


def count(state, x):
    return Counting(state.w + x.mean(), state.count + 1)


def test_a_python_counter_is_traced_by_jit_and_else_must_be_an_array():
    step = gossip(count)
    with pytest.raises(TypeError, match="Make it an array"):
        step(step.init(Counting(jnp.zeros(2), 0)), X)
    for fn, start in ((count, jnp.asarray(0)), (jax.jit(count), 0)):
        step = gossip(fn)
        assert step(step.init(Counting(jnp.zeros(2), start)), X).inner.count.tolist() == [1, 1]


def types_of(tree):
    return [(x.shape, x.dtype) for x in jax.tree.leaves(tree)]


@pytest.mark.sampled
@pytest.mark.parametrize("explicit", [False, True])
@pytest.mark.parametrize("way", ["traced", "structs"])
def test_a_run_resumes_from_an_abstract_state(way, explicit):
    specs = {"in": P(None, "model"), "out": P("model")}

    def create():
        params = jax.device_put(plain_params(), specs)
        return params, TX.init(params)

    with jax.set_mesh(mesh_of(explicit, data=2, model=2)):
        first, second = gossip(plain_step), gossip(plain_step)
        *state, _ = first(*first.init(*create()), batch_of(0))
        if way == "traced":
            like = jax.eval_shape(lambda: second.init(*create()))
        else:
            like = second.init(*jax.tree.map(jax.ShapeDtypeStruct.like, create()))
            assert like[0]["in"].sharding == state[0]["in"].sharding
        assert types_of(like) == types_of(state)
        restored = jax.tree.map(lambda x: jax.device_put(np.array(x), x.sharding), state)
        found = second(*restored, batch_of(1))
        assert_bit_equal(on_host(found), on_host(first(*state, batch_of(1))))
        assert found[0]["in"].addressable_data(0).shape == (1, own.WIDTH, own.HIDDEN // 2)


def test_nnx_objects_are_initialized_under_eval_shape():
    step = gossip(own.nnx_step)
    model, optimizer = nnx.eval_shape(lambda: step.init(*own.nnx_objects()))
    assert model.out.kernel.shape == optimizer.gossip.anchor["out"]["kernel"].shape == (2, own.HIDDEN, 1)
    again = step.init(*nnx.eval_shape(own.nnx_objects))
    assert types_of(nnx.state(again)) == types_of(nnx.state((model, optimizer)))


OUTERS = {
    "int4": lambda: gj.gasloc(axis_name="data", payload_dtype="int4"),
    "float32": lambda: gj.gasloc(axis_name="data"),
    "int8": lambda: gj.gasloc(axis_name="data", payload_dtype="int8"),
    "diloco": lambda: gj.diloco(axis_name="data"),
    "diloco in int4": lambda: gj.diloco(axis_name="data", payload_dtype="int4"),
    "groups": lambda: gj.gasloc(axis_name="data", group_size=2),
    "wrapped": lambda: optax.chain(optax.clip(0.5), gj.gasloc(axis_name="data")),
}


@pytest.mark.parametrize("name", marked_long(OUTERS, *list(OUTERS)[1:]))
def test_the_devices_of_a_node_send_one_message_between_them(name):
    def exchange(**sizes):
        with jax.set_mesh(mesh_of(**sizes)):
            step = gj.with_gossip(lambda w, x: w + x.mean(0), OUTERS[name](), 1)
            x = np.random.default_rng(0).standard_normal((sizes["data"], 128, 256), np.float32)
            state = step(step.init(np.zeros(x.shape[1:], np.float32)), x)
            exchange = step._manager._exchange
            view = exchange.read([state.inner], state)
            program = exchange._round._program("exchange", view)
            sent = gj.traffic(program.lower(view._replace(anchor=None), view.anchor))["data"]
            return np.asarray(state.inner), sent, str(step)

    workers = 4 if name == "groups" else 2
    (wanted, alone, text), (found, shared, same) = exchange(data=workers), exchange(data=workers, gpu=2)
    assert_close(found, wanted, "params")
    assert alone <= shared < 1.02 * alone and text == same


def test_traffic_takes_a_step_under_filter_jit():
    model, x = eqx.nn.Linear(8, 8, key=KEY), jax.device_put(X, P("data"))
    step = jax.grad(lambda model, x: (jax.vmap(model)(x) ** 2).mean())
    wanted, found = (
        gj.traffic(jit(step).lower(model, x).compile())["data"] for jit in (jax.jit, eqx.filter_jit)
    )
    assert found == wanted > 0
