"""An unstable outer step is refused at init, its advice works, and the guides advise no such step."""

import re
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax._outer.base import stability_of
from gasloc_jax._outer.stability import nesterov_recursion
from tests.gasloc_jax.members import address, member  # noqa: F401

# ruff: noqa: F811
PARAMS = {"w": np.zeros(8, np.float32)}
STEP = gj.make_local_step(lambda params, x: ((params["w"] - x) ** 2).mean(), optax.adamw(1e-3))
GRAPH = {"topology": gj.exponential(), "axis_name": "worker"}


def round_of(outer, workers=32):
    return gj.make_round(STEP, outer, gj.shared_mesh({"worker": workers}, jax.devices()[:1]))


def own_init(outer, workers):
    jax.eval_shape(jax.vmap(lambda: outer.init(PARAMS), axis_name="worker", axis_size=workers))


def refusal_of(call):
    with pytest.raises(ValueError, match="outer step is unstable") as caught:
        call()
    return str(caught.value)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("gasloc", "nesterov(),"),
        ("nesterov_gossip", "gamma=0.9,"),
        ("noloco", "momentum=0.9,"),
        ("gasloc", "optax.sgd(3.0),"),
    ],
)
def test_workers_diverge_as_told_and_stay_together_as_advised(name, settings):
    distances = []

    def train(settings, is_checked=True):
        outer, rng = eval(f"gj.{name}({settings} **GRAPH)"), np.random.default_rng(0)
        stability_of(outer).checked.update(() if is_checked else [32])
        run = round_of(outer)
        state = run.init(PARAMS)
        for _ in range(150):
            state, _ = run(state, rng.standard_normal((32, 1, 8), np.float32), 1)
        distances.append(float(run.consensus_distance(state)))

    train(settings, is_checked=False)
    train(refusal_of(lambda: train(settings)).partition("Use ")[2][:-1] + ",")
    assert distances[0] > 10 and distances[1] < 0.1


def nesterov(rate=0.7):
    return optax.sgd(rate, 0.9, nesterov=True)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "make",
    [
        lambda: optax.apply_if_finite(gj.gasloc(nesterov(), **GRAPH), 3),
        lambda: optax.inject_hyperparams(lambda rate: gj.gasloc(nesterov(rate), **GRAPH))(0.7),
        lambda: gj.gasloc(optax.inject_hyperparams(nesterov)(0.7), **GRAPH),
        lambda: gj.gasloc(optax.chain(optax.clip_by_global_norm(1.0), nesterov()), **GRAPH),
        lambda: gj.gasloc(nesterov(optax.linear_schedule(0.0, 0.7, 20)), **GRAPH),
        lambda: gj.local_dadam(outer=nesterov(), **GRAPH),
    ],
    ids=["wrapped", "injected", "injected chain", "clipped", "warm-up", "local_dadam"],
)
def test_all_forms_of_a_step_are_recognized(make):
    assert "factor of 1.200" in refusal_of(lambda: round_of(make()).init(PARAMS))


def test_init_without_a_round_refuses_only_a_step_that_must_diverge():
    outer = gj.gasloc(nesterov(), **GRAPH)
    own_init(outer, 8)
    own_init(gj.gasloc(optax.adam(0.01), **GRAPH), 256)
    own_init(gj.diloco(3.0, axis_name="worker"), 256)
    with pytest.warns(UserWarning, match="factor of 1.008") as caught:
        own_init(outer, 16)
    assert [x.filename for x in caught] == [__file__]
    for workers in (9, 256):
        assert f"for {workers} workers" in refusal_of(lambda n=workers: own_init(outer, n))


@pytest.mark.long
def test_swarm_members_warn_when_they_join_and_when_the_swarm_grows(member):
    a, b = member(gj.gasloc(optax.sgd(3.0))).start(), member(gj.gasloc(optax.sgd(3.0)))
    with pytest.warns(UserWarning, match="unstable for 2 workers"):
        b.start()
    a.sees(b)
    with pytest.warns(UserWarning, match="unstable for 2 workers"):
        a.step()


@pytest.mark.long
def test_the_guides_advise_stable_steps():
    """Each optax.sgd with a momentum, on the graph of its section, and the table of docs/gossip.md."""
    root, momenta = Path(__file__).parents[2], np.arange(10) / 10
    random = [(min(1, 1.15 - m / 2), m) for m in momenta]
    steps = {
        "random_pairs": [*random],
        "random_ring": random,
        "exponential": [(min(1, 1.05 / (1 + m)), m) for m in momenta[:8]],
    }
    for page in (root / "README.md", *root.glob("docs/*.md")):
        for section in page.read_text(encoding="utf-8").split("\n## "):
            found = re.findall(r"optax\.sgd\(([\d.]+), (?:momentum=)?([\d.]+), nesterov=True", section)
            steps["exponential" if "exponential()" in section else "random_pairs"] += found
    for name, advised in steps.items():
        for pool in map(getattr(gj, name)().build, (*range(2, 18), 31, 32, 33, 64, 65, 129, 256)):
            for step in advised:
                assert pool.growth(*nesterov_recursion(*map(float, step))) < 1, (name, pool.num_workers, step)
