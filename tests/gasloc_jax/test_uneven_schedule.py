"""The guide's recipe for uneven workers, against a loop in which each worker has a schedule of its own pace."""

import re
from pathlib import Path

import jax
import numpy as np
import optax

import gasloc_jax
from tests.helpers import assert_close


def loss_fn(w, x):
    return ((x @ w - x[:, 0]) ** 2).mean()


def make_batch(seed, shape):
    return np.random.default_rng(seed).standard_normal((*shape, 4), np.float32)


def test_the_recipe_equals_an_independent_loop():
    page = (Path(__file__).parents[2] / "docs/own-loop.md").read_text(encoding="utf-8")
    mean = np.zeros(4, np.float32)
    recipe = globals() | {"model": mean, "mesh": gasloc_jax.make_mesh(2, devices=jax.devices()[:2])}
    exec(re.search(r"## Uneven workers.*?```python\n(.*?)```", page, re.DOTALL)[1], recipe)

    @jax.jit
    def step(w, state, x, stride):
        tx = optax.adamw(lambda count: recipe["schedule"](stride * (count + 1) - 1))
        updates, state = tx.update(jax.grad(loss_fn)(w, x), state, w)
        return w + updates, state

    states = [optax.adamw(recipe["schedule"]).init(mean)] * 2
    for i in range(6):
        params = [mean, mean]
        for n, steps in enumerate([10, 2]):
            for x in make_batch(i, (2, 10, 16))[n, :steps]:
                params[n], states[n] = step(params[n], states[n], x, 10 // steps)
        mean = np.mean(params, axis=0)
    assert_close(np.asarray(recipe["state"].params)[0], mean, terms=60)
