"""Training steps as people write them, with the two lines changed, and what the tests compare them with."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import AxisType, Mesh

import scape_jax

KINDS = {"auto": AxisType.Auto, "explicit": AxisType.Explicit}


def mesh_of(kind="auto", **shape):
    shape = shape or {"data": 4}
    devices = np.array(jax.devices()[: np.prod(list(shape.values()))]).reshape(*shape.values())
    return Mesh(devices, tuple(shape), axis_types=(KINDS[kind],) * len(shape))


def scape(**options):
    return scape_jax.scape(3e-3, **{"density": 0.1, "density_warmup_steps": 0, "axis_name": "data"} | options)


def batch_of(seed, rows=16):
    x = np.random.default_rng(seed).standard_normal((rows, 64), np.float32)
    return {"x": x, "y": np.tanh(x[:, ::-1])}


def tree():
    draw = lambda seed, *shape: np.random.default_rng(seed).standard_normal(shape, np.float32) / 12  # noqa: E731
    return jax.tree.map(
        jnp.asarray, {"in": draw(0, 64, 256), "bias": draw(1, 1, 256), "out": draw(2, 256, 64)}
    )


def tree_loss(params, batch):
    return jnp.mean((jnp.tanh(batch["x"] @ params["in"] + params["bias"]) @ params["out"] - batch["y"]) ** 2)


def tree_step(tx, loss_fn=tree_loss, **options):
    def step(params, opt_state, batch):
        loss, grads = scape_jax.value_and_grad(loss_fn, axis_name="data", **options)(params, batch)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    return jax.jit(step, donate_argnums=(0, 1))


def traced(tx):
    with jax.set_mesh(mesh_of()):
        tree_step(tx).trace(tree(), jax.eval_shape(tx.init, tree()), batch_of(0))


def trained(step, params, opt_state, steps):
    """(parameters, state, what each step returned beside them)"""
    others = []
    for i in range(steps):
        params, opt_state, other = jax.block_until_ready(step(params, opt_state, batch_of(i)))
        others.append(other)
    return params, opt_state, others


def by_make_train_step(loss_fn, tx, model, steps, mesh=None, **options):
    """(model, losses, the step)"""
    step = scape_jax.make_train_step(loss_fn, tx, mesh or mesh_of(), **options)
    model, _, metrics = trained(step, model, step.init(model), steps)
    return model, [m["loss"] for m in metrics], step


class Module(nnx.Module):
    def __init__(self, rngs, sharded=False):
        init = nnx.initializers.lecun_normal()
        spread = lambda *names: nnx.with_partitioning(init, names) if sharded else init  # noqa: E731
        self.hidden = nnx.Linear(64, 256, use_bias=False, kernel_init=spread(None, "model"), rngs=rngs)
        self.norm = nnx.BatchNorm(256, momentum=0.9, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.out = nnx.Linear(256, 64, kernel_init=spread("model", None), rngs=rngs)

    def __call__(self, x):
        return self.out(self.dropout(jnp.tanh(self.norm(self.hidden(x)))))


def module_loss(model, batch):
    return jnp.mean((model(batch["x"]) - batch["y"]) ** 2)


@nnx.jit(donate_argnums=(0, 1))
def module_step(model, optimizer, batch):
    loss, grads = scape_jax.value_and_grad(module_loss, axis_name="data")(model, batch)
    optimizer.update(model, grads)
    return loss


def numbers(model):
    """All arrays of a module, or of a tree, as NumPy arrays."""
    leaves = jax.tree.leaves(nnx.state(model) if isinstance(model, nnx.Module) else model)
    return [
        np.asarray(jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x)
        for x in leaves
    ]
