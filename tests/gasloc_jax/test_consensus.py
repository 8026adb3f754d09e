"""Whether disagreement grows under momentum: the small matrix against the NumPy reference, round by round."""

import numpy as np
import pytest

import gasloc_jax as gj
from tests.reference.gossip import NesterovGossip, NoLoCo, Optax, Sgd

PULL = 0.7


def step(anchors, velocity, momentum, matrix):
    """One round of the reference without drift, (W, entries) each."""
    rule, trees = NoLoCo(0.7, momentum, PULL), [{"w": x} for x in anchors]
    rule.m = [{"w": x} for x in velocity]
    new = rule.step(trees, [{"w": np.zeros_like(x)} for x in anchors], matrix)
    return np.stack([x["w"] for x in new]), np.stack([x["w"] for x in rule.m])


def expected_growth(pool, momentum, one_round=step, rounds=100):
    """The mean factor over the second half of the rounds, the expectation over the pool's graphs taken exactly in each.

    The columns of `factor` are as many entries of a model; their second moments are all that the next round needs.
    """
    workers = pool.num_workers
    factor = np.random.default_rng(0).standard_normal((2 * workers, 2 * workers))
    growth = []
    for _ in range(rounds):
        # Rounding errors would add up in the mean, which forgets nothing.
        factor -= factor.reshape(2, workers, -1).mean(1).repeat(workers, 0)
        moments = np.zeros((2 * workers, 2 * workers))
        before = np.sum(factor[:workers] ** 2)
        for graph in pool.graphs:
            new = np.concatenate(one_round(factor[:workers], factor[workers:], momentum, graph.matrix()))
            moments += new @ new.T / len(pool.graphs)
        growth.append(np.trace(moments[:workers, :workers]) / before)
        values, vectors = np.linalg.eigh(moments / np.trace(moments))
        factor = vectors * np.sqrt(np.maximum(values, 0))
    return np.exp(np.mean(np.log(growth[rounds // 2 :])))


@pytest.mark.sampled
@pytest.mark.parametrize("momentum", [0.9, 0.5, 0.0])
@pytest.mark.parametrize(
    ("topology", "workers", "rtol"),
    [
        (gj.random_pairs(), 5, 1e-6), (gj.random_pairs(), 8, 1e-6),
        # One graph: disagreement swings on its way, which fifty rounds do not quite average out.
        (gj.random_pairs(), 2, 0.02), (gj.ring(), 6, 0.02), (gj.complete(), 4, 0.02),
        (gj.random_ring(), 6, 0.03),  # few rings, in which workers are not quite alike
    ],
)  # fmt: skip
def test_growth_equals_the_reference(topology, workers, rtol, momentum):
    outer = gj.noloco(0.7, momentum, PULL, topology=topology)
    expected = expected_growth(outer.pool(workers), momentum)
    np.testing.assert_allclose(outer.growth(workers), expected, rtol=rtol)


@pytest.mark.long
@pytest.mark.parametrize(("momentum", "gamma"), [("mixed", 0.9), ("local", 0.5)])
def test_growth_of_the_explicit_forms_matches_reference(momentum, gamma):
    """The mean over many runs of the reference: expectations of squares are dominated by rare runs, so few rounds."""
    outer, runs, rounds = gj.nesterov_gossip(0.7, gamma, momentum), 3000, 12
    pool, rng = outer.pool(4), np.random.default_rng(2)
    squares = np.zeros(rounds)
    for _ in range(runs):
        rule = NesterovGossip(0.7, gamma, momentum)
        theta = rng.standard_normal((4, 1))
        theta -= theta.mean(0)
        trees, zero = [{"w": x} for x in theta], [{"w": np.zeros(1)}] * 4
        for number, graph in enumerate(rng.integers(len(pool.graphs), size=rounds)):
            trees = rule.step(trees, zero, pool.graphs[graph].matrix())
            squares[number] += sum(float(x["w"][0]) ** 2 for x in trees)
    measured = (squares[-1] / squares[5]) ** (1 / (rounds - 6))
    np.testing.assert_allclose(outer.growth(4), measured, rtol=0.06)
    assert (outer.growth(8) > 1) is (gamma == 0.9)


def nesterov_step(anchors, trace, momentum, matrix, rate=0.7):
    """One round of Algorithm 1 without drift, as `step`."""
    rule = Optax(lambda: Sgd(rate, momentum, nesterov=True), len(anchors))
    for one, x in zip(rule.rules, trace, strict=True):
        one.trace = {"w": x}
    new = rule.step([{"w": x} for x in anchors], [{"w": np.zeros_like(x)} for x in anchors], matrix)
    return np.stack([x["w"] for x in new]), np.stack([one.trace["w"] for one in rule.rules])


def nesterov_recursion(momentum, rate=0.7):
    return [[1.0, -rate * momentum**2], [0.0, momentum]], [[-rate * (1.0 + momentum), 0.0], [1.0, 0.0]]


def growth_by_powers(one_round, pool, momentum):
    """The reference's linear map of a cycle, found by feeding it a basis, to the power 2^20."""
    n = pool.num_workers
    cycle = np.kron(np.eye(2), np.eye(n) - 1 / n)
    for graph in pool.graphs:
        cycle = np.concatenate(one_round(cycle[:n], cycle[n:], momentum, graph.matrix()))
    log_norm = 0.0  # of the power so far is exp(log_norm) |cycle|
    for _ in range(20):
        norm = np.linalg.norm(cycle)
        if norm < 1e-9:
            return 0.0
        cycle, log_norm = (cycle / norm) @ (cycle / norm), 2 * (log_norm + np.log(norm))
    return np.exp((log_norm + np.log(np.linalg.norm(cycle))) / 2**20 * 2 / len(pool.graphs))


@pytest.mark.parametrize("momentum", [0.5, 0.9])
@pytest.mark.parametrize(
    ("topology", "workers"),
    [
        *((gj.exponential(), n) for n in (4, 5, 6, 8, 16)), (gj.ring(), 8), (gj.complete(), 4), (gj.random_pairs(), 2),
        (gj.mixing_matrix(0.6 * np.eye(5) + 0.4 * np.roll(np.eye(5), 1, axis=0)), 5),  # complex eigenvalues
    ],
)  # fmt: skip
def test_growth_in_turn_matches_the_whole_cycle(topology, workers, momentum):
    pool = topology.build(workers)
    for one_round, recursion in (
        (nesterov_step, nesterov_recursion(momentum)),
        (step, gj.noloco(0.7, momentum, PULL).recursion(workers)),
    ):
        expected = growth_by_powers(one_round, pool, momentum)
        np.testing.assert_allclose(pool.growth(*recursion), expected, rtol=1e-4)


def test_documented_growth_factors_hold():
    """Of 8 workers in random pairs, and of Algorithm 1 on exponential graphs."""
    outers = [gj.noloco(), gj.noloco(pull=1.0), gj.noloco(momentum=0.9), gj.nesterov_gossip(gamma=0.9)]
    figures = [outer.growth(8) for outer in (*outers, gj.nesterov_gossip(0.7, 0.9, "local"))]
    np.testing.assert_allclose(figures, [0.67, 0.75, 1.07, 1.05, 1.17], atol=0.005)
    figures = [gj.exponential().build(n).growth(*nesterov_recursion(0.9)) for n in (8, 16, 32)]
    np.testing.assert_allclose(figures, [0.61, 1.008, 1.20], atol=0.005)


def test_growth_without_momentum_is_the_spectral_gap():
    for topology in (gj.random_pairs(), gj.random_ring(), gj.ring(), gj.complete(), gj.exponential()):
        pool = topology.build(6)
        np.testing.assert_allclose(pool.growth([[1]], [[-1]]), 1 - pool.expected_gap(), atol=1e-9)
    assert gj.noloco(momentum=0.9).growth(1) == 0.0


def test_describe_gives_the_growth_where_it_is_known():
    params = {"w": np.zeros(3, np.float32)}
    assert "(squared, with this momentum: times 1.072 a round)" in gj.noloco(momentum=0.9).describe(params, 8)
    assert gj.gasloc().growth(8) is None and "momentum" not in gj.gasloc().describe(params, 8)
    in_turn = gj.noloco(topology=gj.exponential()).describe(params, 8)
    assert "all agree after 3 rounds (disagreement squared, with this momentum: times 0." in in_turn
    assert "gap 1.000, all agree after a round, " in gj.diloco().describe(params, 8)
    assert gj.gasloc().describe(params, 1) == "random_pairs, 1 worker: nobody to exchange with"


def test_growth_is_independent_of_the_rate_schedule():
    """Without drift no rate matters, so that one which changes leaves it known; the pull does."""
    params, halved = {"w": np.zeros(3, np.float32)}, lambda count: 0.7 / (1 + count)
    assert gj.nesterov_gossip(halved).growth(8) == gj.nesterov_gossip(0.1).growth(8)
    assert gj.noloco(halved).growth(8) == gj.noloco(0.1).growth(8)
    scheduled = gj.noloco(pull=halved)
    assert scheduled.growth(8) is None and "momentum" not in scheduled.describe(params, 8)
