"""Builds each method's training step through each interface, as the manual writes it."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx

import gasloc_jax
import scape_jax
from scripts.bench._speed import model as llama
from scripts.bench._speed.model import LinenLlama, NnxLlama, Size

BASELINE = "AdamW"
LOCAL_STEPS, WARM_UP = 4, 8
Step = Callable[[], Any]  # takes one step, or one round


def _adamw() -> Any:
    return optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3, weight_decay=0.1))


def _sparse(method: Callable[..., Any], **options: Any) -> Any:
    # The program is that of a longer warm-up too.
    return method(1e-3, weight_decay=0.1, axis_name="data", density_warmup_steps=WARM_UP, **options)


OPTIMIZERS: dict[str, Callable[[], Any]] = {
    "scape": lambda: optax.chain(_sparse(scape_jax.scape)),
    "scape-paper": lambda: optax.chain(_sparse(scape_jax.scape, rule="paper")),
    "compress": lambda: optax.chain(scape_jax.compress("data"), _adamw()),
    "onebit": lambda: optax.chain(_sparse(scape_jax.onebit)),
}
OUTER: dict[str, Callable[..., Any]] = {
    "gasloc": functools.partial(gasloc_jax.gasloc, payload_dtype="int4"),
    "diloco": functools.partial(gasloc_jax.diloco, payload_dtype="int2"),
}


def optimizer_of(method: str) -> Any:
    return OPTIMIZERS.get(method, _adamw)()


def _grad_fn(method: str, loss_fn: Callable[..., Any], dense: Callable[..., Any], optimizer: Any) -> Any:
    if method not in OPTIMIZERS:
        return dense(loss_fn)
    return scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=optimizer)


def _tokens(size: Size, *leading: int) -> np.ndarray:
    return np.random.default_rng(0).integers(
        size.vocabulary, size=(*leading, llama.LENGTH + 1), dtype=np.int32
    )


def _global_batch(size: Size) -> jax.Array:
    return jax.device_put(_tokens(size, jax.device_count() * llama.ROWS), jax.P("data"))


def _linen_params(size: Size) -> Any:
    draw = llama.initializer()
    return jax.tree.map(lambda x: draw(None, x.shape) + (x.ndim == 1), LinenLlama(size).abstract_params())


def _carrying(step: Callable[..., Any], state: list[Any], *inputs: Any) -> Step:
    """Returns a call of `step`, whose results are its next `state` and a last one with metrics."""

    def take() -> Any:
        *state[:], metrics = step(*state, *inputs)
        return metrics

    return take


def _replicate(tree: Any) -> Any:
    """Places what is on no device yet, since the second step would otherwise be compiled again."""
    return jax.tree.map(lambda x: x if len(x.devices()) > 1 else jax.device_put(x, jax.P()), tree)


def linen_step(method: str, size: Size) -> Any:
    """Returns the jitted (params, opt_state, tokens) -> (params, opt_state, loss)."""
    tx, loss_fn = optimizer_of(method), LinenLlama(size).loss

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def step(params: Any, opt_state: Any, tokens: jax.Array) -> Any:
        loss, grads = _grad_fn(method, loss_fn, jax.value_and_grad, (tx, opt_state))(params, tokens)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    return step


def _linen(method: str, size: Size) -> Step:
    step, params = linen_step(method, size), _replicate(_linen_params(size))
    state = [params, _replicate(optimizer_of(method).init(params))]
    if method in OUTER:
        step = gasloc_jax.with_gossip(step, OUTER[method](axis_name="data"), LOCAL_STEPS)
        state = list(step.init(*state))
    return _carrying(step, state, _global_batch(size))


def _nnx(method: str, size: Size) -> Step:
    model = NnxLlama(size)
    nnx.update(model, _replicate(nnx.state(model)))
    optimizer = nnx.Optimizer(model, optimizer_of(method), wrt=nnx.Param)
    nnx.update(optimizer, _replicate(nnx.state(optimizer)))

    @nnx.jit(donate_argnums=(0, 1))
    def train_step(model: NnxLlama, optimizer: nnx.Optimizer, tokens: jax.Array) -> jax.Array:
        loss, grads = _grad_fn(method, llama.loss, nnx.value_and_grad, optimizer)(model, tokens)
        optimizer.update(model, grads)
        return loss

    step: Any = train_step
    if method in OUTER:
        step = gasloc_jax.with_gossip(step, OUTER[method](axis_name="data"), LOCAL_STEPS)
        step.init(model, optimizer)
    return functools.partial(step, model, optimizer, _global_batch(size))


def _pmap(method: str, size: Size) -> Step:
    tx, workers = optimizer_of(method), jax.device_count()

    @functools.partial(jax.pmap, axis_name="data", donate_argnums=(0, 1))
    def step(params: Any, opt_state: Any, tokens: jax.Array) -> Any:
        loss, grads = jax.value_and_grad(LinenLlama(size).loss)(params, tokens)
        grads = jax.lax.pmean(grads, "data") if method == BASELINE else grads
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    copies = jax.tree.map(lambda x: np.stack([x] * workers), _linen_params(size))
    state = jax.pmap(lambda params: (params, tx.init(params)), axis_name="data")(copies)
    return _carrying(step, list(state), _tokens(size, workers, llama.ROWS))


def _ready_made(method: str, size: Size) -> Step:
    if method == BASELINE:
        return _nnx(method, size)
    model, workers = NnxLlama(size), jax.device_count()
    if method in OUTER:
        local_step, outer = gasloc_jax.make_local_step(llama.loss, _adamw()), OUTER[method](axis_name="data")
        run_round = gasloc_jax.make_round(local_step, outer, jax.sharding.get_mesh(), axis_name="data")
        batches = _tokens(size, workers, LOCAL_STEPS, llama.ROWS)
        return _carrying(run_round, [run_round.init(model)], batches, LOCAL_STEPS)
    step = scape_jax.make_train_step(llama.loss, optimizer_of(method), jax.sharding.get_mesh())
    return _carrying(step, [model, step.init(model)], _global_batch(size))


BUILDERS = {"Linen": _linen, "NNX": _nnx, "pmap": _pmap, "ready-made": _ready_made}


def calls_per_round(interface: str, method: str) -> int:
    """Returns how many calls take `LOCAL_STEPS` steps."""
    return 1 if interface == "ready-made" and method in OUTER else LOCAL_STEPS
