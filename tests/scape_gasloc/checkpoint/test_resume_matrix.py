"""2n steps are n steps, a checkpoint, and n steps more, bit for bit, for every kind of state that a run has (case 15).

test_train.py and test_rounds.py have it of a transformer in a new process.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from scape_gasloc import models
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.checkpoint._leaves import by_path, unflatten_like
from scape_gasloc.train import build, restore, save, start
from tests import helpers
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import advance, tiny

SCAPE = {"mesh.data": 2, "optimizer.dense": ["norm", "embed"], "schedule.learning_rate": 1e-2}
ROUNDS = {
    "outer.name": "gasloc", "outer.local_steps": 2, "outer.measure": False, "mesh.worker": 4, "mesh.data": 1,
    "optimizer.name": "adams", "schedule.learning_rate": 1e-2,
}  # fmt: skip
PAPER = {**SCAPE, "optimizer.rule": "paper"}
INT8 = {"outer.payload_dtype": "int8", "outer.fragments": 2, "outer.delay": 1}
ISLANDS = {**ROUNDS, **SCAPE, "optimizer.name": "scape", "mesh.worker": 2}

# Settings, n, and the buffers without which the run goes on differently.
CASES = {
    "scape": ({**SCAPE, "optimizer.offload": "on"}, 4, ["unsent", "mask", "age", "rotation"]),
    "density warm-up": ({**SCAPE, "optimizer.density_warmup_fraction": 0.7}, 3, ["unsent", "count"]),
    "micro-batches": ({**SCAPE, "data.accumulate": 2}, 2, ["h"]),
    "sharded": ({**SCAPE, "optimizer.sharded": True}, 4, ["master", "scale", "age", "rotation"]),
    "paper": ({**PAPER, "optimizer.payload_dtype": "bfloat16"}, 2, ["unsent", "next_mask"]),
    "paper, sharded": (
        {**PAPER, "optimizer.sharded": True, "optimizer.offload": "on"},
        2,
        ["unsent", "moment", "master", "scale"],
    ),
    "top-k": ({**SCAPE, "optimizer.name": "topk_adamw"}, 2, ["residual"]),
    "onebit": (
        {
            **SCAPE,
            "optimizer.name": "onebit",
            "optimizer.density": 0.5,
            "optimizer.density_warmup_fraction": 0.5,
            "optimizer.linger": 3,
            "optimizer.embedding_factor": 4.0,
        },
        3,
        ["residual", "momentum", "mu", "count"],
    ),
    "distributed_lion": ({**SCAPE, "optimizer.name": "distributed_lion"}, 3, ["momentum", "count"]),
    "muon": ({**SCAPE, "optimizer.name": "muon"}, 2, ["mu", "nu"]),
    "int4": ({**ROUNDS, "outer.payload_dtype": "int4"}, 4, ["trace"]),
    "muon in rounds": ({**ROUNDS, "optimizer.name": "muon"}, 4, ["mu", "trace"]),
    "whitened": ({**SCAPE, "optimizer.whiten": True}, 5, ["factor", "root", "columns"]),
    "whitened, sharded": (
        {**SCAPE, "optimizer.whiten": True, "optimizer.sharded": True},
        2,
        ["factor", "master"],
    ),
    "whitened islands": ({**ISLANDS, "optimizer.whiten": True}, 2, ["factor", "h"]),
    "gasloc": ({**ROUNDS, "optimizer.offload": "on"}, 6, ["trace", "m", "round"]),
    "fragments in flight": ({**ROUNDS, **INT8}, 4, ["residual", "anchor"]),
    "spice": (
        {**ROUNDS, "outer.topology": "random_ring", "outer.peers": 4, "outer.payload_density": 0.02},
        4,
        ["residual", "trace"],
    ),
    "islands": (ISLANDS, 4, ["trace", "h"]),
    "diloco": ({**ROUNDS, "outer.name": "diloco"}, 4, ["trace"]),
}


@pytest.fixture(autouse=True, scope="module")
def three_leaves():
    """A model of three leaves in place of the transformer, each of whose twelve takes time to compile in every case."""

    def init_params(model, seed=0, sharding=None):
        keys = jax.random.split(jax.random.key(seed))
        params = {
            "embed": 0.1 * jax.random.normal(keys[0], (model.vocab_size, 16)),
            "layers": {"kernel": 0.1 * jax.random.normal(keys[1], (2, 16, 16))},
            "norm": jnp.ones(16),
        }
        return jax.device_put(params, sharding)

    def loss(params, batch):
        x = params["embed"][batch["tokens"][:, :-1]]
        for kernel in params["layers"]["kernel"]:
            x += jnp.tanh(x @ kernel)
        logits = (x * jnp.broadcast_to(params["norm"], x.shape)) @ params["embed"].T
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["tokens"][:, 1:]).mean()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(models, "init_params", init_params)
        patch.setattr(models, "abstract_params", lambda model: jax.eval_shape(lambda: init_params(model)))
        patch.setattr(models, "loss_fn", lambda model, division=None: loss)
        yield


def without(opt_state, buffer):
    """With zeros in a buffer, as in a fresh state; "unsent" is what is off SCAPE's mask."""
    leaves = by_path(opt_state)
    if buffer == "unsent":
        words = leaves["mask/layers/kernel"]
        kept = np.unpackbits(np.asarray(words).view(np.uint8), bitorder="little").reshape(2, 16, 16)
        lost = {"h/layers/kernel": kept}
    else:
        lost = {path: 0 for path in leaves if buffer in path.split("/")}
    assert lost, f"no {buffer} in {list(leaves)}"
    changed = {path: (leaves[path] * kept).astype(leaves[path].dtype) for path, kept in lost.items()}
    return unflatten_like(opt_state, leaves | changed)


QUICK = ("bitmap", "sharded", "onebit", "fragments in flight")


@pytest.mark.parametrize("case", [pytest.param(c, marks=() if c in QUICK else long) for c in CASES])
def test_resume_is_bit_exact_and_needs_every_buffer(case, corpus, tmp_path):
    changes, n, buffers = CASES[case]
    setup = build(tiny(corpus, **changes, **{"run.steps": 2 * n}))
    whole = start(setup)
    with Checkpoints(tmp_path) as checkpoints:
        advance(setup, whole, n)
        save(setup, whole, checkpoints)
        losses, position = advance(setup, whole, n), whole.loader.get_state()
        checkpoints.wait()
        state = restore(setup, checkpoints)
    halfway = state.loader.get_state()
    params, opt_state = jax.device_get((state.params, state.opt_state))
    shardings = jax.tree.map(lambda x: x.sharding, (state.params, state.opt_state))

    def resumed(opt_state):
        state.step = n
        state.loader.set_state(halfway)
        state.method.set_state(state.method.get_state())  # as a start does: nothing is known of rounds before
        state.params, state.opt_state = jax.device_put((params, opt_state), shardings)
        return advance(setup, state, n)

    assert state.step == n and resumed(opt_state) == losses
    assert state.loader.get_state() == position
    helpers.assert_bit_equal((state.params, state.opt_state), (whole.params, whole.opt_state))
    for buffer in buffers:
        lossy = resumed(without(opt_state, buffer))
        with pytest.raises(AssertionError):
            helpers.assert_bit_equal((lossy, state.params), (losses, whole.params))
    assert resumed(opt_state) == losses  # so it was the buffer that made the difference
    for one in (state, whole):
        one.loader.close()
