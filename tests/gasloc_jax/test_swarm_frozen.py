"""Members must have the same frozen weights, but not the same statistics, keys or precision."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from tests.gasloc_jax.members import LONG_SECS, address, at_once, member, until  # noqa: F401
from tests.gasloc_jax.side_by_side import loss_fn, make_params

# ruff: noqa: F811
BASE = np.linspace(0.5, 1.5, 7, dtype=np.float32)


def loss_with_state(model, batch):
    loss = loss_fn(model["params"], batch) * model["base"].mean()
    return loss, {"peak": jnp.maximum(model["peak"], loss)}


STEP = gj.make_local_step(loss_with_state, optax.sgd(0.1), wrt="params", has_aux=True, accumulate=2)


def start(member, name, base, seed=0):
    local = {
        "peak": np.full(3, 1e6 * seed, np.float32),
        "keys": (jax.random.key(seed), jax.random.PRNGKey(seed)),
    }
    return member(step=STEP, name=name, wait_secs=LONG_SECS).start(
        {"params": make_params(), "base": base} | local
    )


@pytest.mark.parametrize("joiner_is_first", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_joiner_with_another_base_is_refused_before_it_is_mixed(member, joiner_is_first):
    ada, bob = start(member, "ada", BASE), start(member, "bob", BASE[::-1])
    ada.sees(bob)
    if joiner_is_first:
        bob.step()
    ada.step()
    until(lambda: all(x.frozen != "pending" for x in bob.swarm.members() if x.name == "ada"))

    def is_refused():
        with pytest.raises(ValueError, match=r"frozen weights differ from those of ada.* same file"):
            bob.exchange() if joiner_is_first else bob.step()

    at_once(ada.exchange, is_refused)
    assert ada.swarm.last.on_time == () and bob.swarm.status is None


@pytest.mark.long
def test_other_statistics_keys_and_precision_are_admitted(member):
    ada, bob = start(member, "ada", BASE, 1), start(member, "bob", BASE.astype(jnp.bfloat16), 2)
    ada.sees(bob)
    at_once(ada.train, bob.train)
    assert (ada.swarm.last.on_time, bob.swarm.last.on_time) == (("bob",), ("ada",))


@pytest.mark.long
def test_the_digest_of_a_module_follows_its_base_and_survives_a_resume():
    from flax import nnx

    rngs = nnx.Rngs(0)
    layers = (
        nnx.LoRALinear(4, 4, lora_rank=2, rngs=rngs),
        nnx.BatchNorm(4, rngs=rngs),
        nnx.Dropout(0.5, rngs=rngs),
    )
    model, batches = (
        nnx.Sequential(*layers),
        np.random.default_rng(0).standard_normal((2, 2, 8, 4), np.float32),
    )
    step = gj.make_local_step(lambda model, x: jnp.mean(model(x) ** 2), optax.sgd(0.1), wrt=nnx.LoRAParam)
    with gj.Swarm(workers=gj.shared_mesh({"worker": 2}, jax.devices()[:1])) as swarm:
        run = gj.make_round(step, gj.gasloc(axis_name="worker"), swarm)
        state, _ = run(run.init(model), batches, 2)
        first = swarm.status.frozen
        run(run.join(state), batches, 2)
        assert swarm.status.frozen == first
        layers[0].kernel[...] += 0.1
        run(run.init(model), batches, 2)
        assert swarm.status.frozen != first
