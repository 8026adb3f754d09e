"""Models that are trees: flax.linen with dropout and batch statistics, auxiliary values, against steps written by hand."""

import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from tests.helpers import assert_close
from tests.own_models import LinenNet, make_batch
from tests.scape_jax.test_modules import draw_as_workers, mesh_of, sgd


def step_of(loss: Any, workers: int = 1, **options: Any) -> scape_jax.TrainStep:
    return scape_jax.make_train_step(loss, sgd("data"), mesh_of(workers), **options)


NET = LinenNet()


def linen_loss(model: Any, batch: Any) -> tuple[jax.Array, dict[str, Any]]:
    variables = {"params": model["params"], "batch_stats": model["batch_stats"]}
    rngs = {"dropout": model["dropout"]}
    out, new = NET.apply(variables, batch["x"], mutable=["batch_stats"], rngs=rngs)
    errors = jnp.abs(out - batch["y"])
    return jnp.mean(errors**2), {**new, "worst": jnp.max(errors)}


def make_model() -> dict[str, Any]:
    keys = {"params": jax.random.key(0), "dropout": jax.random.key(1)}
    return {**NET.init(keys, make_batch(0)["x"]), "dropout": jax.random.key(2)}


def by_hand(model: Any) -> tuple[Any, dict[str, Any]]:
    """(the model, loss and auxiliary value) after two steps on one device."""
    tx, opt_state = sgd(), sgd().init(model["params"])
    grad_fn = jax.jit(
        jax.value_and_grad(lambda params, rest, x: linen_loss(rest | {"params": params}, x), has_aux=True)
    )
    for seed in range(2):
        key, now = jax.random.split(model["dropout"])
        (loss, aux), grads = grad_fn(model["params"], model | {"dropout": now}, make_batch(seed))
        updates, opt_state = tx.update(grads, opt_state, model["params"])
        params = optax.apply_updates(model["params"], updates)
        model = {"params": params, "batch_stats": aux["batch_stats"], "dropout": key}
    return model, {"loss": float(loss), "worst": float(aux["worst"])}


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, 2])
def test_linen_matches_a_hand_written_step(workers, monkeypatch):
    model = make_model()
    step = step_of(linen_loss, workers, wrt="params", has_aux=True)
    opt_state = step.init(model)
    for seed in range(2):
        model, opt_state, metrics = step(model, opt_state, make_batch(seed))
    draw_as_workers(monkeypatch, workers)
    wanted, figures = by_hand(make_model())
    numbers = lambda model: model | {"dropout": jax.random.key_data(model["dropout"])}  # noqa: E731
    assert_close(numbers(model), numbers(wanted), "params")
    assert {name: float(metrics[name]) for name in figures} == pytest.approx(figures, rel=1e-5)


def masked(params: Any, batch: Any) -> Any:
    total = jnp.sum(batch["mask"])
    return jnp.sum(batch["mask"] * params["w"] * batch["x"]) / total, {
        "mean": jnp.sum(batch["mask"] * batch["x"]) / total,
        "count": jnp.int32(3),
    }


masked.batch_weight = lambda batch: jnp.sum(batch["mask"])  # type: ignore[attr-defined]


@pytest.mark.parametrize(("workers", "accumulate"), [(1, 1), (1, 2), (2, 2)])
def test_auxiliary_values_are_averaged_as_the_loss_is(workers, accumulate):
    """By the weights of the targets, of which a part may have none."""
    x, mask = np.arange(8, dtype=np.float32), np.array([1, 0, 0, 0, 1, 1, 0.5, 3], np.float32)
    step = step_of(masked, workers, accumulate=accumulate, has_aux=True)
    params = {"w": jnp.float32(2)}
    _, _, metrics = step(params, step.init(params), {"x": x, "mask": mask})
    wanted = float(np.average(x, weights=mask))
    assert float(metrics["mean"]) == pytest.approx(wanted, rel=1e-6)
    assert float(metrics["loss"]) == pytest.approx(2 * wanted, rel=1e-6)
    assert float(metrics["count"]) == pytest.approx(3)


X = jnp.ones((2, 2))
WRONG = {
    "a name of ours": (
        lambda m, b: (m["w"].sum(), {"loss": 1.0}),
        "'loss' has the name of one of the step's own metrics",
    ),
    "an array": (lambda m, b: (m["w"].sum(), {"logits": b}), "'logits' has the shape (2, 2)"),
    "no dict": (lambda m, b: (m["w"].sum(), b), 'return loss, {"accuracy": accuracy}'),
    "no auxiliary value": (lambda m, b: m["w"].sum(), "must return (loss, a dict by name)"),
}


@pytest.mark.parametrize("name", WRONG)
def test_wrong_auxiliary_values_are_refused(name):
    loss, message = WRONG[name]
    step, params = step_of(loss, has_aux=True), {"w": X}
    with pytest.raises((TypeError, ValueError), match=re.escape(message).replace(r"\.\*", ".*")):
        step(params, step.init(params), X)


def test_a_tuple_without_has_aux_is_refused():
    step, params = step_of(lambda m, b: (m["w"].sum(), {})), {"w": X}
    with pytest.raises(TypeError, match="returned a tuple"):
        step(params, step.init(params), X)


def test_state_of_another_shape_is_refused():
    loss = lambda m, b: (m["params"].sum(), {"seen": b})  # noqa: E731
    step, model = step_of(loss, has_aux=True, wrt="params"), {"params": X, "seen": jnp.zeros(2)}
    with pytest.raises(ValueError, match=r"must keep its shape.*'seen'.*\(2,\) to \(2, 2\)"):
        step(model, step.init(model), X)


@pytest.mark.parametrize("wrt", ["weights", lambda path, x: True])
def test_wrt_that_names_no_entry_is_refused(wrt):
    with pytest.raises(ValueError, match=r"names no entry.*a dict with \['params', 'seen'\]"):
        step_of(masked, wrt=wrt).init({"params": X, "seen": X})
