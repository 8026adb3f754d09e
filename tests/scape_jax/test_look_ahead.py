"""Workers compute their gradients at the reference's points through every interface."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import gasloc_jax
import scape_jax
from _scape_common.adapters.look_ahead import look_ahead
from tests.helpers import assert_close, long, make_mesh
from tests.reference import scape as reference
from tests.reference.compensated import Compensated
from tests.scape_jax.side_by_side import make_params

WORKERS, STEPS = 2, 130  # the first hundred do not look ahead
SHAPES = {"b": (8,), "w": (16, 8)}
OPTIONS = {"density": 0.125, "block_size": 64, "density_warmup_steps": 0, "payload_dtype": "float32"}
START = jax.tree.map(lambda x: x / 10, make_params(shapes=SHAPES))
TARGETS = np.random.default_rng(0).standard_normal((STEPS, WORKERS, 16, 8), np.float32) / 10


def schedule(count):
    return 0.01 / (1 + 0.01 * count)


def loss_fn(params, targets):
    return jnp.mean(jnp.sum((params["w"][None] + params["b"][None, None] - targets) ** 2, (1, 2))) / 2


def expected(looks_ahead=True):
    """Returns the reference's last parameters, and its last mean loss at the workers' points."""
    ref = Compensated(START, reference.Settings(WORKERS, learning_rate=schedule, **OPTIONS))
    for count, targets in enumerate(TARGETS):
        points = ref.points(schedule(count) * looks_ahead, count + 1)
        errors = [point["w"] + point["b"] - x for point, x in zip(points, targets, strict=True)]
        ref.step([{"b": x.sum(0), "w": x} for x in errors])
    return ref.params, np.mean([np.sum(x**2) / 2 for x in errors])


def make_scape(axis_name="data", **options):
    return scape_jax.scape(schedule, axis_name=axis_name, **OPTIONS | options)


def make_bare_chain():
    return optax.chain(
        scape_jax.scale_by_scape(axis_name="data", **OPTIONS), optax.scale_by_learning_rate(schedule)
    )


def ready_made(tx, mesh=None, **options):
    step = scape_jax.make_train_step(loss_fn, tx, mesh or make_mesh(WORKERS), **options)
    params, state = START, step.init(START)
    for targets in TARGETS:
        batch = targets.repeat(options.get("accumulate", 1), 0)
        params, state, metrics = jax.block_until_ready(step(params, state, batch))
    return step.weights(params, state), metrics["loss"]


def own_step(mesh, name_optimizer):
    @jax.jit
    def step(state, targets):
        grad_fn = scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=name_optimizer(state))
        loss, grads = grad_fn(state.params, targets)
        return state.apply_gradients(grads=grads), loss

    with jax.set_mesh(mesh):
        state = TrainState.create(apply_fn=None, params=jax.device_put(START, jax.P()), tx=make_bare_chain())
        for targets in TARGETS:
            state, loss = step(state, jax.device_put(targets, jax.P("data")))
            loss.block_until_ready()
    return state.params, loss


def with_fp8_state():
    """Flax's TrainState hides the state of fp8 layers from its optimizer, whose tree then has other names."""

    @jax.jit
    def step(state, targets):
        of_variables = lambda variables, targets: loss_fn(variables["params"], targets)  # noqa: E731
        grad_fn = scape_jax.value_and_grad(of_variables, axis_name="data", look_ahead=state)
        loss, grads = grad_fn(state.params, targets)
        return state.apply_gradients(grads=grads), loss

    with jax.set_mesh(make_mesh(WORKERS)):
        variables = {"params": START, "_overwrite_with_gradient": {"scale": jnp.ones(1)}}
        state = TrainState.create(apply_fn=None, params=variables, tx=make_scape())
        for targets in TARGETS:
            state, loss = jax.block_until_ready(step(state, targets))
    return state.params["params"], loss


def with_nnx():
    class Model(nnx.Module):
        def __init__(self):
            self.b, self.w = (nnx.Param(jnp.asarray(START[name])) for name in SHAPES)

    as_tree = lambda model: {"b": model.b[...], "w": model.w[...]}  # noqa: E731

    @nnx.jit
    def step(model, optimizer, targets):
        of_model = lambda model, targets: loss_fn(as_tree(model), targets)  # noqa: E731
        loss, grads = scape_jax.value_and_grad(of_model, axis_name="data", look_ahead=optimizer)(
            model, targets
        )
        optimizer.update(model, grads)
        return loss

    with jax.set_mesh(make_mesh(WORKERS)):
        model = Model()
        optimizer = nnx.Optimizer(model, make_scape(), wrt=nnx.Param)
        losses = [float(step(model, optimizer, targets)) for targets in TARGETS]
    return as_tree(model), losses[-1]


def with_pmap():
    tx, on_workers = make_scape(), lambda fn: jax.pmap(fn, "data", devices=jax.devices()[:WORKERS])

    @on_workers
    def step(params, state, targets):
        grad_fn = scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=(tx, state))
        loss, grads = grad_fn(params, targets)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state, loss

    params = jax.tree.map(lambda x: np.stack([x] * WORKERS), START)
    state = on_workers(tx.init)(params)
    for targets in TARGETS:
        params, state, loss = jax.block_until_ready(step(params, state, targets[:, None]))
    return jax.tree.map(lambda x: np.asarray(x)[0], (params, loss))


def on_an_island():
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:WORKERS], (1, WORKERS)), ("worker", "data"))
    outer = gasloc_jax.diloco(1.0, 0.0, axis_name="worker")
    run_round = gasloc_jax.make_round(
        gasloc_jax.make_local_step(loss_fn, make_scape()), outer, mesh, "worker"
    )
    state, _ = run_round(run_round.init(START), TARGETS[None], STEPS)
    return run_round.mean_params(state), None


def explicit_mesh():
    return jax.make_mesh(
        (WORKERS,), ("data",), (jax.sharding.AxisType.Explicit,), devices=jax.devices()[:WORKERS]
    )


def injected():
    return optax.inject_hyperparams(scape_jax.scape, scape_jax.STATIC_ARGS)(
        schedule, axis_name="data", **OPTIONS
    )


INTERFACES = {
    "ready-made": lambda: ready_made(make_scape()),
    "nnx.Optimizer": with_nnx,
    "a chain on a shared device": lambda: ready_made(make_bare_chain(), WORKERS, accumulate=2),
    "TrainState": lambda: own_step(make_mesh(WORKERS), lambda state: state),
    "TrainState with fp8": with_fp8_state,
    "explicit axes": lambda: own_step(explicit_mesh(), lambda state: (state.tx, state.opt_state)),
    "pmap": with_pmap,
    "sharded": lambda: ready_made(make_scape(sharded=jnp.float32)),
    "offload": lambda: ready_made(make_scape(), offload=True),
    "injected": lambda: ready_made(injected()),
    "island": on_an_island,
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=long if i > 1 else ()) for i, name in enumerate(INTERFACES)]
)
def test_every_interface_matches_the_reference(name):
    (params, loss), (wanted, wanted_loss) = INTERFACES[name](), expected()
    assert_close(params, wanted, "params", dtype=jnp.float32)
    assert loss is None or float(loss) == pytest.approx(wanted_loss, rel=1e-5)
    assert np.abs(wanted["w"] - expected(looks_ahead=False)[0]["w"]).max() > 1e-3


@long
def test_a_step_without_the_argument_uses_the_true_parameters():
    params, _ = own_step(make_mesh(WORKERS), lambda state: None)
    assert_close(params, expected(looks_ahead=False)[0], "params", dtype=jnp.float32)


def with_waiting_entries(state):
    """Returns SCAPE's state for step 200, with entries that have waited for ten steps, and opposite residuals."""
    signs = np.float32([1, -1]).reshape(2, 1, 1)
    return state._replace(
        count=state.count + 199,
        h=state.h | {"w": state.h["w"] + signs},
        age=state.age | {"w": state.age["w"] + 10},
    )


OFFSET = 0.25 * schedule(199) * 0.1 / 0.05**0.5 * 10  # of such entries


@pytest.mark.parametrize("fsdp", [1, pytest.param(2, marks=long)])
def test_rows_see_the_workers_points_and_the_rest_sees_the_true_parameters(fsdp):
    def with_aux(params, rows):
        seen = params["w"].mean() * rows
        return seen.mean(), {"largest": seen.max(), "of the parameters": params["w"].mean()}

    devices = np.reshape(jax.devices()[: WORKERS * fsdp], (WORKERS, fsdp))
    mesh, specs = jax.sharding.Mesh(devices, ("data", "fsdp")), jax.P("fsdp") if fsdp > 1 else None
    tx = optax.chain(make_scape(), optax.scale(3.0))
    step = scape_jax.make_train_step(with_aux, tx, mesh, has_aux=True, param_specs=specs)
    state = step.init(START)
    *_, metrics = step(START, (with_waiting_entries(state[0]), state[1]), np.ones(4, np.float32))
    assert float(metrics["largest"]) == pytest.approx(START["w"].mean() + 3 * OFFSET, rel=1e-4)
    assert float(metrics["of the parameters"]) == pytest.approx(START["w"].mean(), rel=1e-4)


def test_a_state_that_cannot_be_the_current_one_is_refused():
    tx = make_scape()
    with jax.set_mesh(make_mesh(WORKERS)):
        state = tx.init(START)
        with pytest.raises(ValueError, match="from outside of the jitted step"):
            jax.jit(scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=(tx, state)))(
                START, TARGETS[0]
            )
        with pytest.raises(TypeError, match=r"the pair \(tx, opt_state\), got CompensatedState"):
            scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=state)(START, TARGETS[0])
        for pair in ((tx, START), (START, state), (state, tx)):
            with pytest.raises(
                TypeError, match="Pass the transformation, and then what its init has returned"
            ):
                scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=pair)(START, TARGETS[0])


@pytest.mark.parametrize(
    ("of_optimizer", "message"),
    [
        ({"model": START}, r"'model/w' of shape \(16, 8\)"),
        (START | {"w": START["w"].T}, r"'w' of shape \(8, 16\)"),
    ],
)
def test_a_state_of_other_parameters_than_the_loss_s_is_refused(of_optimizer, message):
    tx = make_scape()
    with jax.set_mesh(make_mesh(WORKERS)):
        grad_fn = scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=(tx, tx.init(of_optimizer)))
        with pytest.raises(ValueError, match=message):
            grad_fn(START, TARGETS[0])


def test_a_wrapper_that_renames_the_parameters_is_refused():
    inner = make_scape()

    def update(grads, state, params, **extra):
        (updates,), state = inner.update([grads], state, [params], **extra)
        return updates, state

    tx = optax.GradientTransformationExtraArgs(lambda params: inner.init([params]), update)
    step = scape_jax.make_train_step(loss_fn, tx, make_mesh(WORKERS))
    with pytest.raises(ValueError, match=r"cannot look ahead.*'0/w'"):
        step(START, step.init(START), TARGETS[0])


def test_what_a_chain_adds_after_scape_does_not_move_the_points():
    tx = optax.chain(make_scape(), optax.add_decayed_weights(0.5))
    with jax.set_mesh(make_mesh(WORKERS)):
        state = tx.init(START)
        _, points = look_ahead(tx, (with_waiting_entries(state[0]), state[1]), START)
    np.testing.assert_allclose(points, [START["w"] - OFFSET, START["w"] + OFFSET], atol=1e-6)


def test_a_wrapper_that_drops_the_extra_arguments_is_named_and_keeps_the_loss():
    inner = make_scape()
    tx = optax.GradientTransformation(
        inner.init, lambda grads, state, params: inner.update(grads, state, params)
    )
    step = scape_jax.make_train_step(loss_fn, tx, make_mesh(WORKERS))
    with pytest.warns(UserWarning, match="drops the extra arguments"):
        *_, metrics = step(START, step.init(START), TARGETS[0])
    assert float(metrics["loss"]) == pytest.approx(float(loss_fn(START, TARGETS[0])), rel=1e-6)
