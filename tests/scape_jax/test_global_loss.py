"""A converted loss gives the results of the whole batch, on each route, or is refused when it is traced."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from flax.training.train_state import TrainState
from jax import lax
from jax.experimental import checkify
from jax.sharding import PartitionSpec as P

import gasloc_jax
import scape_jax
from _scape_common.collectives.hlo_parser import parse_collectives
from tests.helpers import assert_close, long, marked_long
from tests.scape_jax.losses import ADDITIVE, BATCH, COUPLED, MEANS, REFUSED, W, errors, masked, of_errors
from tests.scape_jax.own_steps import mesh_of
from tests.scape_jax.test_value_and_grad import assert_as_jax, ours

LOSSES = ADDITIVE | COUPLED
QUICK = {
    "a fixed divisor",
    "chunks of tokens",
    "two chunks",
    "a custom rule",
    "logged",
    "a kernel",
    "chunks by split",
    "a slice of a table",
    "a primitive of hijax",
    "biases by repeat",
    *list(COUPLED)[:2],
}
MEAN = functools.partial(scape_jax.all_reduce_gradients, "data", None)


@pytest.fixture(autouse=True)
def _broadcast_as_users_do():
    with jax.numpy_rank_promotion("allow"):
        yield


@pytest.mark.parametrize("name", marked_long(LOSSES, *(LOSSES.keys() - QUICK)))
def test_a_loss_equals_that_of_the_global_batch(name):
    with jax.set_mesh(mesh_of()):
        assert_as_jax(LOSSES[name], W, BATCH, has_aux=True)


@pytest.mark.parametrize(
    "name",
    marked_long(
        ADDITIVE,
        *(
            ADDITIVE.keys()
            - {"logged", "a branch", "a kernel", "spreads", "bounded", "chunks by a loop over two slices"}
        ),
    ),
)
def test_micro_batches_change_no_sum_count_or_maximum(name):
    """Each micro-batch has one row if it can, for which JAX traces other operations than for more."""
    with jax.set_mesh(mesh_of()):
        assert_as_jax(ADDITIVE[name], W, BATCH, has_aux=True, accumulate=2 if "pairs" in name else 4)


@pytest.mark.parametrize("name", REFUSED)
def test_a_loss_that_mixes_rows_is_refused_with_its_line(name):
    mean, words = REFUSED[name]
    with jax.set_mesh(mesh_of()), pytest.raises(ValueError, match=f"the loss function .*({words})") as error:
        jax.eval_shape(ours(of_errors(mean), has_aux=True), W, BATCH)
    assert "local_statistics" not in str(error.value)  # which would change the gradient
    assert "losses.py" in str(error.value) or name == "a written size"


@pytest.mark.parametrize("name", ["contrastive", "a Python loop", "capacity"])
def test_with_local_statistics_a_loss_that_mixes_rows_is_averaged(name):
    loss_fn = of_errors(REFUSED[name][0])
    with jax.set_mesh(mesh_of()), pytest.warns(UserWarning, match="divides by its own counts"):
        found = jax.jit(ours(loss_fn, has_aux=True, local_statistics=True))(W, BATCH)
    assert_close((found[0][0], found[1].value.mean(0)), mean_of_parts(loss_fn, 4), "model")


def test_what_is_meant_for_one_workers_rows_runs_in_a_shard_map():
    contrast = jax.shard_map(lambda e: jax.nn.logsumexp(e @ e.T, 1), in_specs=P("data"), out_specs=P("data"))
    with jax.set_mesh(mesh_of()):
        assert_as_jax(of_errors(lambda e, m: masked(contrast(e), m[:, 0])), W, BATCH, has_aux=True)


@pytest.mark.parametrize("check_vma", [True, pytest.param(False, marks=long)])
def test_a_shard_map_may_scan_over_its_rows(check_vma):
    by_row = lambda w, x: lax.map(lambda row: jnp.sin(row @ w), x)  # noqa: E731
    mapped = jax.shard_map(by_row, in_specs=(P(), P("data")), out_specs=P("data"), check_vma=check_vma)
    with jax.set_mesh(mesh_of()):
        traffic = assert_as_jax(lambda w, x: mapped(w, x).mean(), W, BATCH["x"], accumulate=2)
    assert traffic["data"] <= 64, "no gradient is sent"


@long
def test_a_loss_may_be_checked_for_nan():
    checked = checkify.checkify(of_errors(masked), checkify.float_checks)
    with jax.set_mesh(mesh_of()):
        assert_as_jax(lambda w, batch: checked(w, batch)[1][0], W, BATCH | {"mask": ~BATCH["mask"]})


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["without NaN", "if finite", "bounded", "nanmean"])
def test_a_guarded_mean_keeps_the_global_count_with_local_statistics(name):
    with jax.set_mesh(mesh_of()):
        assert_as_jax(LOSSES[name], W, BATCH, has_aux=True, local_statistics=True)


def test_dropout_has_one_mask_in_both_passes_under_remat3():
    def loss_fn(w, batch, given=None):
        @jax.checkpoint
        def layer(x, key):
            mask = jax.random.bernoulli(key, 0.5, x.shape) if given is None else given
            return jnp.tanh(x * mask @ w), mask

        x, masks = lax.scan(layer, batch["x"] @ w, jax.random.split(jax.random.key(0), 1))
        return jnp.mean(x**2), masks[0]

    before = jax.config.jax_remat3
    jax.config.update("jax_remat3", True)
    try:
        with jax.set_mesh(mesh_of()):
            (_, masks), grad = jax.jit(ours(loss_fn, has_aux=True))(W, BATCH)
    finally:
        jax.config.update("jax_remat3", before)
    assert_close(
        grad.value.mean(0), jax.jit(jax.grad(loss_fn, has_aux=True))(W, BATCH, np.asarray(masks))[0], "model"
    )


def test_an_auxiliary_value_that_mixes_rows_is_refused_also_with_local_statistics():
    loss_fn = lambda w, batch: (errors(w, batch).sum(), jnp.median(errors(w, batch)))  # noqa: E731
    with (
        jax.set_mesh(mesh_of()),
        pytest.raises(ValueError, match=r"an auxiliary value .* reduce that outside"),
    ):
        jax.eval_shape(ours(loss_fn, has_aux=True, local_statistics=True), W, BATCH)


def mean_of_parts(loss_fn, count, order=slice(None)):
    parts = jax.tree.map(lambda x: x[order].reshape(count, -1, *x.shape[1:]), BATCH)
    each = lax.map(lambda part: jax.value_and_grad(lambda w: loss_fn(w, part)[0])(W), parts)
    return jax.tree.map(lambda x: x.mean(0), each)


def count_collectives(fn, *args):
    return len(parse_collectives(jax.jit(fn).lower(*args).compile().as_text()))


@pytest.mark.parametrize(
    ("name", "most"), [("plain", 1), ("masked", 2), ("chunks of positions", 2), ("layers", 3)]
)
def test_only_counts_and_results_cross_the_workers(name, most):
    with jax.set_mesh(mesh_of()):
        step = jax.jit(ours(LOSSES[name], has_aux=True)).lower(W, BATCH).compile()
    assert len(parse_collectives(step.as_text())) <= most and scape_jax.traffic(step)["data"] <= 64


@pytest.mark.parametrize(
    "name",
    marked_long(
        ["batch normalization", "masked batch normalization", "balanced experts"], "balanced experts"
    ),
)
def test_local_statistics_are_each_workers_and_take_no_round_trip(name):
    with jax.set_mesh(mesh_of()):
        grad_fn = ours(COUPLED[name], has_aux=True, local_statistics=True)
        (loss, _), grads = jax.jit(grad_fn)(W, BATCH)
        if name != "masked batch normalization":  # whose outer mean has the global count
            assert_close((loss, grads.value.mean(0)), mean_of_parts(COUPLED[name], 4), "model")
        assert abs(loss - mean_of_parts(COUPLED[name], 4)[0]) < 0.02
        assert count_collectives(grad_fn, W, BATCH) <= 2


def test_a_micro_batch_has_the_statistics_of_all_workers():
    order = np.arange(16).reshape(4, 2, 2).swapaxes(0, 1).ravel()
    with jax.set_mesh(mesh_of()):
        (loss, _), grads = jax.jit(ours(COUPLED["batch normalization"], has_aux=True, accumulate=2))(W, BATCH)
    assert_close(
        (loss, grads.value.mean(0)), mean_of_parts(COUPLED["batch normalization"], 2, order), "model"
    )


def scalars(name):
    """Returns a loss whose auxiliary values are a dict of scalars, as ready-made steps and rounds take them."""

    def loss_fn(w, batch):
        e = errors(w, batch)
        return LOSSES[name](w, batch)[0], {"worst": e.max(), "targets": batch["mask"].sum() * 1.0}

    return loss_fn


@pytest.mark.parametrize(
    "route", marked_long(["plain", "overlap", "shared devices", "island"], "shared devices")
)
@pytest.mark.parametrize(
    "name", marked_long(["chunks of positions", "batch normalization"], "batch normalization")
)
def test_ready_made_steps_and_islands_follow_the_same_rule(route, name):
    loss_fn, tx = scalars(name), optax.chain(MEAN(), optax.sgd(1.0))
    options = {"has_aux": True, "accumulate": 2 if name in ADDITIVE else 1}
    (loss, aux), grad = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(W, BATCH)
    if route == "island":
        local_step = gasloc_jax.make_local_step(loss_fn, tx, **options)
        outer = gasloc_jax.local_sgd("worker")
        round = gasloc_jax.make_round(local_step, outer, mesh_of(worker=1, data=4))
        state, metrics = round(round.init(W), jax.tree.map(lambda x: x[None, None], BATCH), 1)
        new, metrics = state.params[0], {name: metrics[name][0] for name in ("loss", *aux)}
    else:
        mesh = (
            scape_jax.shared_mesh({"data": 4}, jax.devices()[:2]) if route == "shared devices" else mesh_of()
        )
        step = scape_jax.make_train_step(loss_fn, tx, mesh, overlap=route == "overlap", **options)
        new, state, metrics = step(W, step.init(W), BATCH)
        new, _ = step.flush(new, state)
    assert_close(
        (W - np.asarray(new), metrics["loss"], {k: metrics[k] for k in aux}), (grad, loss, aux), "model"
    )


@pytest.mark.parametrize("check_vma", [False, True])
def test_a_masked_mean_is_global_inside_shard_map(check_vma):
    def of_worker(w, batch):
        results, grad = ours(scalars("masked"), has_aux=True, accumulate=2)(w, batch)
        return results, lax.pmean(grad, "data")

    mapped = jax.shard_map(
        of_worker, mesh=mesh_of(), in_specs=(P(), P("data")), out_specs=P(), check_vma=check_vma
    )
    wanted = jax.jit(jax.value_and_grad(scalars("masked"), has_aux=True))(W, BATCH)
    assert_close(jax.jit(mapped)(W, BATCH), wanted, "model")


@pytest.mark.parametrize(
    "how", ["a fixed divisor", "weighted by hand", "so many rows only", "batch normalization"]
)
def test_a_loss_under_pmap_is_that_of_one_worker(how):
    def loss_fn(w, batch):
        e, m = errors(w, batch), batch["mask"]
        if how == "so many rows only" and len(e) != 4:
            raise RuntimeError("another number of rows")
        loss = COUPLED[how](w, batch)[0] if how in COUPLED else e.sum() / 24
        loss = (e * m).sum() / lax.pmean(m.sum(), "data") if how == "weighted by hand" else loss
        return loss, (loss, m.sum(), e.max())

    def dense(w, batch):
        (loss, (_, count, worst)), grad = jax.value_and_grad(loss_fn, has_aux=True)(w, batch)
        loss, worst = lax.pmean(loss, "data"), (lax.pmean if "only" in how else lax.pmax)(worst, "data")
        return (loss, (loss, lax.psum(count, "data"), worst)), grad

    parts = jax.tree.map(lambda x: x.reshape(4, 4, *x.shape[1:]), BATCH)
    found, wanted = (
        jax.pmap(fn, "data", in_axes=(None, 0))(W, parts) for fn in (ours(loss_fn, has_aux=True), dense)
    )
    assert_close(found, wanted, "model")


@pytest.mark.parametrize("accumulate", [1, pytest.param(2, marks=long)])
def test_a_modules_state_and_sown_values_are_those_of_the_global_batch(accumulate):
    class Counting(nnx.Module):
        def __init__(self):
            self.linear, self.norm = nnx.Linear(8, 8, rngs=nnx.Rngs(0)), nnx.BatchNorm(8, rngs=nnx.Rngs(0))
            self.load, self.peak = nnx.Variable(jnp.arange(8)), nnx.Variable(jnp.ones(()))

        def __call__(self, x):
            y = self.linear(x)
            self.norm(y)
            self.load[...] += (y > 0).sum((0, 1))
            self.peak[...] = jnp.maximum(self.peak[...], y.max())
            self.sown = nnx.Intermediate((jnp.mean(y**2), y))
            return jnp.mean(y**2)

    def state_after(value_and_grad):
        model = Counting()
        nnx.jit(lambda model, x: value_and_grad(lambda model, x: model(x))(model, x)[0])(model, BATCH["x"])
        return jax.tree.leaves(nnx.state(model))

    with jax.set_mesh(mesh_of()):
        assert_close(
            state_after(functools.partial(ours, accumulate=accumulate)),
            state_after(nnx.value_and_grad),
            "model",
        )


def test_each_row_draws_its_own_numbers_and_the_rest_is_shared():
    def loss_fn(w, batch):
        key, rows = jax.random.key(3), len(batch["x"])
        by_row = jax.vmap(lambda i: jax.random.normal(jax.random.fold_in(key, i)))(jnp.arange(rows))
        draws = (
            jax.random.normal(key, (rows,)),
            jax.vmap(jax.random.normal)(jax.random.split(key, rows)),
            by_row,
            jax.random.beta(key, 1.5, 1.0, (rows,)),
            jax.random.poisson(key, 1e9, (rows,)),
            jax.random.permutation(key, 64)[:rows],
        )
        return errors(w, batch).mean(), (draws, jax.random.normal(key) + jnp.zeros(rows))

    with jax.set_mesh(mesh_of()):
        (_, (draws, shared)), _ = jax.jit(ours(loss_fn, has_aux=True, accumulate=2))(W, BATCH)
    assert [len(set(np.asarray(x))) for x in (*draws, shared)] == [16] * 6 + [1]


def test_references_are_read_and_written():
    def run(value_and_grad):
        bias, peak = jax.new_ref(jnp.arange(6.0)), jax.new_ref(jnp.zeros(()))

        def loss_fn(w, batch):
            e = errors(w, batch) * bias[...]
            peak[...] = jnp.maximum(peak[...], lax.stop_gradient(e.max()))
            return e.mean()

        step = jax.jit(value_and_grad(loss_fn))
        first = step(W, BATCH)[0]
        bias[...] = jnp.ones(6)
        return first, step(W, BATCH)[0], peak[...]

    with jax.set_mesh(mesh_of()):
        assert_close(run(ours), run(jax.value_and_grad), "model")


def test_a_module_and_an_optimizer_whose_variables_are_references_train():
    def train(value_and_grad, *exchange):
        model = nnx.Sequential(nnx.BatchNorm(8, rngs=nnx.Rngs(0)), nnx.Linear(8, 4, rngs=nnx.Rngs(0)))
        optimizer = nnx.Optimizer(model, optax.chain(*exchange, optax.sgd(0.1, momentum=0.9)), wrt=nnx.Param)

        @jax.jit
        def step(model, optimizer, x):
            graph, params, rest = nnx.split(model, nnx.Param, ...)
            loss_fn = lambda params, x: jnp.mean((nnx.merge(graph, params, rest)(x) - x[..., :4]) ** 2)  # noqa: E731
            loss, grads = value_and_grad(loss_fn)(nnx.with_vars(params, ref=False), x)
            optimizer.update(model, grads)
            return loss

        return [step(model, optimizer, BATCH["x"]) for _ in range(3)], model.layers[0].mean[...]

    with jax.set_mesh(mesh_of()), nnx.var_defaults(ref=True):
        assert_close(train(ours, scape_jax.compress("data")), train(jax.value_and_grad), "model")


def test_a_ready_made_step_refuses_a_reference_that_the_loss_closes_over():
    scale, tx = jax.new_ref(jnp.ones(())), optax.chain(MEAN(), optax.sgd(1.0))
    step = scape_jax.make_train_step(lambda w, batch: scale[...] * errors(w, batch).mean(), tx, mesh_of())
    with pytest.raises(ValueError, match="closes over a reference"):
        step.lower(W, step.abstract_state(W), BATCH)


def test_the_passes_of_a_masked_mean_have_no_collective_that_would_stop_an_overlap():
    tx = optax.chain(scape_jax.compress("data"), optax.sgd(1.0))
    step = scape_jax.make_train_step(
        scalars("chunks of positions"), tx, mesh_of(), has_aux=True, overlap=True
    )
    w, state, rest, batch = step._prepare_arguments(W, step.init(W), BATCH)
    programs = step._overlap_programs
    assert (
        count_collectives(programs._differentiate, *programs._predict(w, state, rest, batch), rest, batch)
        == 0
    )


def test_a_debug_print_runs_once_for_each_worker(capsys):
    def loss_fn(w, batch):
        loss = masked(errors(w, batch), batch["mask"])
        jax.debug.print("{} targets", batch["mask"].sum())
        return loss

    with jax.set_mesh(mesh_of()):
        jax.block_until_ready(jax.jit(ours(loss_fn))(W, BATCH))
    jax.effects_barrier()
    assert capsys.readouterr().out.splitlines() == [f"{BATCH['mask'].sum()} targets"] * 4


@pytest.mark.parametrize("is_chained", [True, pytest.param(False, marks=long)])
def test_fp8_layers_record_the_largest_values_of_the_global_batch(is_chained):
    net, x = nn.Dense(8, dot_general_cls=nn.Fp8DirectDotGeneralOp), BATCH["x"][:, 0]
    loss_fn = lambda variables, x: jnp.mean((net.apply(variables, x) - x) ** 2)  # noqa: E731

    def step(state, own, value_and_grad):
        grads = value_and_grad(loss_fn)(state.params, x)[1]
        return state.apply_gradients(grads=grads if own is None else MEAN().update(grads, own)[0]).params

    def train(tx, own, value_and_grad):
        state = TrainState.create(apply_fn=None, params=jax.jit(net.init)(jax.random.key(0), x), tx=tx)
        own = MEAN().init(state.params) if own else None
        return jax.jit(step, static_argnums=2)(state, own, value_and_grad)

    with jax.set_mesh(mesh_of()):
        tx = optax.chain(MEAN(), optax.sgd(1.0)) if is_chained else optax.sgd(1.0)
        assert_close(
            train(tx, not is_chained, ours), train(optax.sgd(1.0), False, jax.value_and_grad), "model"
        )


WEIGHTS = {
    "the batch's arguments": lambda a, b: b.sum(),
    "one name": lambda mask: mask.sum(),
    "with None": lambda a, b, c: c.sum(),
}


@pytest.mark.parametrize("name", [*WEIGHTS, "too few"])
def test_batch_weight_declares_a_mean_that_cannot_be_followed(name):
    def loss_fn(w, x, positions, mask):
        return sum(jnp.sum(e * m) for e, m in zip(errors(w, {"x": x}), mask, strict=True)) / mask.sum()

    loss_fn.batch_weight = WEIGHTS.get(name, lambda a: a.sum())
    with jax.set_mesh(mesh_of()):
        if name in WEIGHTS:
            assert_as_jax(loss_fn, W, BATCH["x"], None, BATCH["mask"])
        else:
            with pytest.raises(TypeError, match=r"batch_weight has the signature .* \[1, 3\]"):
                ours(loss_fn)(W, BATCH["x"], None, BATCH["mask"])


def _layer(rng):
    """Returns a random function (h, w, mask) -> h."""
    choices = [
        lambda h, w, m: jnp.tanh(h @ w),
        lambda h, w, m: h - h.mean((0, 1)),
        lambda h, w, m: h / jnp.sqrt(jnp.mean(h**2, 0, where=m[..., None] | (h > 0)) + 1),
        lambda h, w, m: h * m[..., None] / jnp.abs(h).max(),
        lambda h, w, m: jax.nn.relu(h) + w[m.sum(1)][:, None],
        lambda h, w, m: h + h[jnp.arange(len(h)), m.sum(1) % 6][:, None],
        lambda h, w, m: jnp.take_along_axis(h, jnp.argsort(h, 1), 1),
        lambda h, w, m: h + (h > 0).astype(jnp.int8).sum(0, dtype=jnp.int32).astype(jnp.float32) / len(h),
        lambda h, w, m: (h.reshape(-1, 8) @ w).reshape(h.shape).swapaxes(0, 1).cumsum(0).swapaxes(0, 1) / 3,
        lambda h, w, m: COUPLED_RULE(h),
    ]
    layer = choices[rng.integers(len(choices))]
    wrappers = [
        lambda f: f,
        jax.jit,
        jax.checkpoint,
        lambda f: lambda h, w, m: lax.scan(lambda h, w: (f(h, w, m), None), h, jnp.stack([w, w.T]))[0],
        lambda f: lambda h, w, m: lax.cond(h.mean() > 0, f, lambda h, w, m: -f(h, w.T, m), h, w, m),
    ]
    for i in rng.integers(len(wrappers), size=2):
        layer = wrappers[i](layer)
    return layer


COUPLED_RULE = jax.custom_vjp(jnp.sin)
COUPLED_RULE.defvjp(lambda x: (jnp.sin(x), x), lambda x, g: (g * jnp.cos(x) - g.mean(0),))


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(i, marks=long) for i in range(2, 40))])
def test_random_losses_equal_jax(seed):
    rng = np.random.default_rng(seed)
    layers = [_layer(rng) for _ in range(3)]
    reductions = [MEANS[name] for name in rng.choice(list(MEANS), 2)]
    outer = [lambda x: x, jnp.log1p][rng.integers(2)]

    def loss_fn(w, batch):
        h = batch["x"] @ w
        for layer in layers:
            h = layer(h, w, batch["mask"])
        terms = [reduce(jnp.mean(h**2, -1), batch["mask"]) for reduce in reductions]
        return terms[0] + outer(terms[1] ** 2), (terms, h.max((0, 2)), h)

    with jax.set_mesh(mesh_of()):
        assert_as_jax(loss_fn, W, BATCH, has_aux=True)
