"""Training steps as people write them, without this library: for a plain tree, for Flax Linen and for Flax NNX."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from flax import nnx
from flax.training import train_state

ROWS, WIDTH, HIDDEN = 16, 8, 32
TX = optax.adam(0.01)


def batch_of(seed: int) -> dict[str, np.ndarray]:
    x = np.random.default_rng(seed).standard_normal((ROWS, WIDTH), np.float32)
    return {"x": x, "y": x[:, :1]}


def round_batches(number: int, workers: int, steps: int) -> dict[str, np.ndarray]:
    """The batches of a round's calls, as `make_round` takes them."""
    batches = [batch_of(number * steps + i) for i in range(steps)]
    return jax.tree.map(lambda *x: np.stack([a.reshape(workers, -1, a.shape[1]) for a in x], 1), *batches)


def on_host(tree: Any) -> Any:
    """Copies, which outlive a donation."""
    numbers = lambda x: jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x  # noqa: E731
    return jax.tree.map(lambda x: np.array(numbers(x)), tree)


def plain_params() -> dict[str, np.ndarray]:
    rng = np.random.default_rng(0)
    shapes = {"in": (WIDTH, HIDDEN), "out": (HIDDEN, 1)}
    return {name: 0.3 * rng.standard_normal(shape, np.float32) for name, shape in shapes.items()}


def plain_loss(params: Any, batch: Any) -> jax.Array:
    hidden = jnp.tanh(batch["x"] @ params["in"])
    return jnp.mean((jnp.sum(hidden * params["out"].T, 1, keepdims=True) - batch["y"]) ** 2)


def plain_step(params: Any, opt_state: Any, batch: Any, tx: Any = TX) -> tuple[Any, Any, jax.Array]:
    loss, grads = jax.value_and_grad(plain_loss)(params, batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, loss


class Net(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.BatchNorm(use_running_average=not train, momentum=0.5)(nn.Dense(HIDDEN, use_bias=False)(x))
        return nn.Dense(1)(nn.Dropout(0.2, deterministic=not train)(nn.relu(x)))


class TrainState(train_state.TrainState):
    batch_stats: Any
    key: jax.Array


def linen_state(key: jax.Array) -> TrainState:
    net = Net()
    variables = jax.jit(lambda: net.init(jax.random.key(0), jnp.ones((1, WIDTH)), train=False))()
    return TrainState.create(apply_fn=net.apply, tx=TX, key=key, **variables)


@functools.partial(jax.jit, donate_argnums=0)
def linen_step(state: TrainState, batch: Any) -> tuple[TrainState, dict[str, jax.Array]]:
    def loss_fn(params):
        variables = {"params": params, "batch_stats": state.batch_stats}
        rngs = {"dropout": jax.random.fold_in(state.key, state.step)}
        out, new = state.apply_fn(variables, batch["x"], train=True, rngs=rngs, mutable=["batch_stats"])
        return jnp.mean((out - batch["y"]) ** 2), new

    (loss, new), grads = jax.value_and_grad(loss_fn, has_aux=True)(state.params)
    return state.apply_gradients(grads=grads, **new), {"loss": loss}


class Model(nnx.Module):
    def __init__(self, rngs):
        self.hidden = nnx.Linear(WIDTH, HIDDEN, use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(HIDDEN, momentum=0.5, rngs=rngs)
        self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.out = nnx.Linear(HIDDEN, 1, rngs=rngs)

    def __call__(self, x):
        return self.out(self.dropout(nnx.relu(self.norm(self.hidden(x)))))


def nnx_loss(model: Model, batch: Any) -> jax.Array:
    return jnp.mean((model(batch["x"]) - batch["y"]) ** 2)


def nnx_objects() -> tuple[Model, nnx.Optimizer]:
    model = Model(nnx.Rngs(0))
    return model, nnx.Optimizer(model, TX, wrt=nnx.Param)


@nnx.jit
def nnx_step(model: Model, optimizer: nnx.Optimizer, batch: Any) -> jax.Array:
    loss, grads = nnx.value_and_grad(nnx_loss)(model, batch)
    optimizer.update(model, grads)
    return loss
