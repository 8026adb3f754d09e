"""Imports and uses the two libraries where there is nothing but JAX, optax and what these two bring.

    python tests/alone.py [--hide] [NAME ...]

`make test-oldest` runs it in such an environment. With --hide it makes any environment look like one.
"""

import importlib.util
import pkgutil
import sys

LIBRARIES = ("scape_jax", "gasloc_jax", "pallas_kernels", "_scape_common")
OF_JAX = ("jax", "jaxlib", "numpy", "scipy", "ml_dtypes", "opt_einsum")
# optax before 0.2.7 brings chex, and chex the last two.
OF_OPTAX = ("optax", "absl", "chex", "toolz", "typing_extensions")
STEPS = ("scape", "adams", "adamw", "onebit", "distributed_lion", "topk", "demo", "sparseloco")
ROUNDS = ("gasloc", "diloco")
# In a step of the user's.
OWN = ("value_and_grad", "with_gossip")
ALL = (*STEPS, *ROUNDS, *OWN)


class OnlyThese:
    """Stands in for all of Python's finders, so that other packages are not found, as if they were not installed."""

    def __init__(self, finders):
        self.finders, self.visible = finders, {*sys.stdlib_module_names, *LIBRARIES, *OF_JAX, *OF_OPTAX}

    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] not in self.visible and not name.startswith("_sysconfigdata"):
            return None
        return next(filter(None, (finder.find_spec(name, path, target) for finder in self.finders)), None)


def import_everything():
    for library in map(importlib.import_module, LIBRARIES):
        for module in pkgutil.walk_packages(library.__path__, f"{library.__name__}."):
            if "triton" not in module.name:  # these are imported only where Triton is
                importlib.import_module(module.name)


def losses_of(name):
    import jax
    import jax.numpy as jnp
    import numpy as np
    import optax

    import gasloc_jax
    import scape_jax

    def loss_fn(params, x):
        return jnp.mean((x @ params["w"] - 1) ** 2)

    mesh = jax.sharding.Mesh(np.array(jax.devices()), ("data",))
    params, x = {"w": jnp.zeros((64, 128))}, np.random.default_rng(0).random((8, 64), np.float32)
    if name in ROUNDS:
        local_step = gasloc_jax.make_local_step(loss_fn, optax.adamw(1e-3))
        one_round = gasloc_jax.make_round(
            local_step, getattr(gasloc_jax, name)(axis_name="data"), mesh, "data"
        )
        state = one_round.init(params)
        for _ in range(4):
            state, metrics = one_round(state, x.reshape(2, 2, 2, 64), 2)
            yield float(np.mean(metrics["loss"]))
    elif name in OWN:
        gossips = name == "with_gossip"
        tx = optax.adamw(1e-3) if gossips else optax.chain(scape_jax.scape(1e-3, axis_name="data"))
        grad_fn = (
            jax.value_and_grad(loss_fn) if gossips else scape_jax.value_and_grad(loss_fn, axis_name="data")
        )

        def step(state, x):
            loss, grads = grad_fn(state["params"], x)
            updates, opt_state = tx.update(grads, state["opt_state"], state["params"])
            return {"params": optax.apply_updates(state["params"], updates), "opt_state": opt_state}, loss

        with jax.set_mesh(mesh):
            state, run = {"params": params, "opt_state": tx.init(params)}, jax.jit(step)
            if gossips:
                run = gasloc_jax.with_gossip(step, gasloc_jax.gasloc(axis_name="data"), local_steps=2)
                state = run.init(state)
            for _ in range(4):
                state, loss = run(state, x)
                yield float(loss)
    else:
        step = scape_jax.make_train_step(loss_fn, getattr(scape_jax, name)(1e-3, axis_name="data"), mesh)
        state = step.init(params)
        for _ in range(4):
            params, state, metrics = step(params, state, x)
            yield float(metrics["loss"])


def main(arguments):
    if "--hide" in arguments:
        sys.meta_path[:] = [OnlyThese(list(sys.meta_path))]
    assert importlib.util.find_spec("flax") is None, "flax is installed here: pass --hide"
    importlib.import_module("jax").config.update("jax_num_cpu_devices", 2)
    import_everything()
    for name in [word for word in arguments if word != "--hide"] or ALL:
        first, *_, last = losses_of(name)
        assert last < first, (name, first, last)
        print(f"{name} trains: loss {first:.3f} -> {last:.3f}")


if __name__ == "__main__":
    main(sys.argv[1:])
