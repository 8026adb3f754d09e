"""States that `with_gossip` stored in the middle of a round at commit 0f28764 restore, and go on.

with_gossip-0f28764.npz holds what `released_states` returned with the packages of that commit.
"""

import dataclasses
from pathlib import Path

import jax
import numpy as np
import pytest

import gasloc_jax as gj
from _scape_common.arrays.trees import named_leaves
from tests.gasloc_jax import test_with_gossip_selection as steps
from tests.gasloc_jax.independent_loop import Script, arrays_of, exchanged
from tests.gasloc_jax.test_with_gossip_errors import two_workers  # noqa: F401
from tests.helpers import assert_close, long

FILE = Path(__file__).with_name("with_gossip-0f28764.npz")


def two_models():
    script = steps.alternating_updates()
    return Script(lambda *args: sum(script.step(*args), ()), script.state, script.batch, script.trained)


SCRIPTS = {
    "frozen": steps.a_base_that_the_optimizer_freezes,
    "master": steps.master_weights,
    "statistics": steps.statistics_a_teacher_and_moments_beside_the_weights,
    "two": two_models,
}


def start(script):
    step = gj.with_gossip(script.step, gj.diloco(0.7, 0.3, "data"), 2, wrt=script.wrt)
    state = step.init(*script.state)
    return step, state if len(script.state) > 1 else (state,)


def train(step, state):
    for i in range(3):
        state = step(*state, *steps.batch(i))
    return state


def released_states():
    found = {}
    for name, script in SCRIPTS.items():
        step, state = start(script())
        for calls in (3, 6):
            state = train(step, state)
            found |= {f"{name} {calls} {path}": np.array(x, np.float32) for path, x in named_leaves(state)}
    return found


def restore(prefix, template):
    """Demands the same paths and shapes, as Orbax does."""
    with np.load(FILE) as file:
        stored = {key.split()[2]: x for key, x in file.items() if key.startswith(prefix)}
    assert {k: x.shape for k, x in named_leaves(template)} == {k: x.shape for k, x in stored.items()}
    return jax.tree.structure(template).unflatten(
        stored[k].astype(x.dtype) for k, x in named_leaves(template)
    )


def test_a_run_that_was_right_goes_on_as_it_did():
    step, template = start(SCRIPTS["frozen"]())
    assert_close(train(step, restore("frozen 3", template)), restore("frozen 6", template), "params")


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["master", "statistics"])
def test_a_run_that_exchanged_the_wrong_arrays_goes_on_with_the_right_ones(name):
    step, template = start(script := SCRIPTS[name]())
    weights = arrays_of(train(step, restore(f"{name} 3", template)))[script.trained]
    assert exchanged(step) == {script.trained} and np.isfinite(weights).all()
    assert_close(*weights)


@long
def test_a_run_whose_second_model_was_left_out_migrates_as_the_changelog_says():
    old, template = start(dataclasses.replace(two_models(), wrt=["0"]))
    stored = restore("two 3", template)
    step, state = start(dataclasses.replace(two_models(), state=tuple(map(old.mean, stored))))
    with pytest.raises(ValueError, match="see the changelog"):
        train(step, stored)
    assert_close(step.mean(state[1]), stored[1].mean(0))
    assert_close(*np.array(train(step, train(step, state))[1]))
