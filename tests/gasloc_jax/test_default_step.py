"""An outer optimizer without arguments, or with half a step, is stable on its graph. A graph must keep the mean."""

import jax
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax._outer.defaults import complete_step
from gasloc_jax._outer.stability import nesterov_recursion
from tests.helpers import assert_close

TOPOLOGIES = [gj.random_pairs(), gj.random_ring(pool=8), gj.ring(), gj.exponential()]


@pytest.mark.parametrize("topology", TOPOLOGIES, ids=lambda x: x.name)
def test_defaults_and_completed_steps_are_stable(topology):
    for workers in (2, 3, 16, 33):
        for payload in (None, "int4"):
            options = {"topology": topology, "payload_dtype": payload}
            outer = gj.gasloc(**options)
            for given in ((None, None), (1.0, None), (None, 0.7)):
                step = complete_step(outer.mixer, workers, *given)
                assert all(x in (None, y) for x, y in zip(given, step, strict=True))
                assert outer.pool(workers).growth(*nesterov_recursion(*step)) < 1, (workers, given, step)
            others = (
                gj.noloco(**options),
                *(gj.nesterov_gossip(momentum=x, **options) for x in ("mixed", "local")),
            )
            assert all(x.growth(workers) < 1 for x in others)


def test_the_default_momentum_falls_on_a_graph_that_does_not_bear_it():
    nearly_a_swap = gj.gasloc(topology=gj.mixing_matrix([[0.1, 0.9], [0.9, 0.1]]))
    rate, momentum = complete_step(nearly_a_swap.mixer, 2)
    assert momentum < 0.4 and nearly_a_swap.pool(2).growth(*nesterov_recursion(rate, momentum)) < 1


@pytest.mark.parametrize(
    ("outer", "step"),
    [
        (gj.gasloc(), (0.95, 0.4)),
        (gj.gasloc(topology=gj.exponential()), (0.75, 0.4)),
        (gj.diloco(), (0.95, 0.4)),
        (gj.diloco(0.5), (0.5, 0.4)),
        (gj.diloco(momentum=0.9), (0.7, 0.9)),
    ],
)
def test_the_default_is_nesterovs_sgd_with_its_state(outer, step):
    params, wanted = {"w": np.float32([1, 2])}, optax.sgd(*step, nesterov=True)
    state, own = outer.init(params), wanted.init(params)
    for _ in range(2):
        (found, state), (expected, own) = outer.update(params, state, params), wanted.update(params, own)
        assert_close(found, expected)
    assert jax.tree.structure(state.outer) == jax.tree.structure(own)


def pairs(weights, own=(0.5, 0.5), messages=(((0, 1), (1, 0)),)):
    return gj.Graph(messages, np.array(weights), np.array(own))


@pytest.mark.parametrize(
    ("graphs", "told"),
    [
        ([pairs([[0.4, 0.4]])], "row 0 sums to 0.9"),
        ([pairs([[0.5, 0.5]]), pairs([[0.2, 0.5]], (0.8, 0.5))], "graph 1 .* column . sums to"),
        ([pairs([[np.nan, 0.5]])], "sums to nan"),
        ([pairs([[0.5, 0.5]], messages=(((0, 1),),))], "does not receive"),
        ([pairs([[0.5, 0.5, 0.5]])], "must have the shapes"),
        ([pairs([[0.5, 0.5]]), pairs(np.zeros((0, 2)), (1, 1), ())], "equally many messages"),
    ],
)
def test_a_graph_that_would_move_the_mean_is_refused(graphs, told):
    with pytest.raises(ValueError, match=told):
        gj.Topology("own", lambda workers: gj.Pool("own", workers, graphs)).build(2)
