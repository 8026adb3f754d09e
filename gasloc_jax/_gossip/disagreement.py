"""How fast workers that only mix come to agree, and whether momentum drives them apart.

In a round of graph r each worker replaces x_i by sum_j W_r[i, j] x_j. W_r is doubly stochastic, so the mean over the workers
stays, and what matters is the squared distance from it: the disagreement.

A rule with momentum holds n numbers for each parameter, that parameter among them, and where nobody drifts it is linear:
s <- C s + M (s - mix(s)). With L = I - W, so that s - mix(s) = L s:

Graphs in turn (one graph too): the numbers of all workers change by A_r = C (x) I + M (x) L_r in the round of graph r. The
largest eigenvalue of the product of all A_r, without what is equal on all workers, is the factor of a cycle of R rounds,
and its power 2/R the factor of the squared disagreement in a round. It is exact.

Graphs drawn at random: in expectation. Along an eigenvector u of E[L] the second moments S (n, n) change by

    S <- C S C' + l1 (C S M' + M S C') + l2 M S M',    l1 = u' E[L] u,    l2 = u' E[L' L] u

and the factor is the largest eigenvalue of this n*n by n*n matrix. It is exact for random pairs, since all workers are
alike, and an estimate for a small pool of rings.
"""

import math
from collections.abc import Iterable, Sequence

import numpy as np

Matrices = Sequence[np.ndarray]  # a mixing matrix (W, W) for each graph


def growth_in_turn(matrices: Matrices, carried: np.ndarray, mixed: np.ndarray) -> float:
    """The factor of the squared disagreement in a round, for graphs in turn; C and M are (n, n)."""
    num_workers = len(matrices[0])
    eye = np.eye(num_workers)
    centred = eye - 1.0 / num_workers  # removes the mean over the workers, which no L changes
    cycle = np.eye(len(carried) * num_workers)
    for matrix in matrices:
        cycle = (np.kron(carried, centred) + np.kron(mixed, eye - matrix)) @ cycle
    return float(np.abs(np.linalg.eigvals(cycle)).max() ** (2.0 / len(matrices)))


def growth_at_random(matrices: Matrices, carried: np.ndarray, mixed: np.ndarray) -> float:
    """The same for graphs that are drawn at random, in expectation."""
    num_workers = len(matrices[0])
    laplacians = [np.eye(num_workers) - matrix for matrix in matrices]
    first, second = np.mean(laplacians, axis=0), np.mean([x.T @ x for x in laplacians], axis=0)
    # The mean over the workers has eigenvalue 0 of E[L], all others at most 2. Adding 4 puts it last, to be left out.
    ones = np.full((num_workers, num_workers), 1.0 / num_workers)
    _, modes = np.linalg.eigh(0.5 * (first + first.T) + 4.0 * ones)
    modes = modes[:, :-1]
    l1, l2 = (np.einsum("im,ij,jm->m", modes, x, modes)[:, None, None] for x in (first, second))
    once = np.kron(carried, mixed) + np.kron(mixed, carried)
    moments = np.kron(carried, carried) + l1 * once + l2 * np.kron(mixed, mixed)
    return float(np.abs(np.linalg.eigvals(moments)).max())


def gap_in_turn(matrices: Matrices) -> float:
    """1 - the factor of the squared disagreement in a round of mixing alone."""
    return max(0.0, 1.0 - growth_in_turn(matrices, np.ones((1, 1)), -np.ones((1, 1))))


def gap_at_random(matrices: Iterable[np.ndarray]) -> float:
    """The same in expectation: 1 - lambda_2(E[W' W]). Holds one matrix at a time, since a pool may have thousands."""
    total, count = np.zeros(()), 0
    for matrix in matrices:
        total, count = total + matrix.T @ matrix, count + 1
    ones = np.full_like(total, 1.0 / len(total))
    return float(1.0 - max(0.0, np.linalg.eigvalsh(total / count - ones)[-1]))


def left_until_agreement(matrices: Matrices) -> list[float]:
    """For graphs in turn: the disagreement (not squared) that is left after each round, until it is 0.

    As the root mean square over random starts. Empty if some is always left.
    """
    num_workers = len(matrices[0])
    ones, left = np.full((num_workers, num_workers), 1.0 / num_workers), []
    product = np.eye(num_workers) - ones
    for number in range(num_workers * len(matrices)):  # a product that ever becomes 0 does so by then
        product = (matrices[number % len(matrices)] - ones) @ product
        left.append(float(np.linalg.norm(product)) / math.sqrt(max(1, num_workers - 1)))
        if left[-1] < 1e-12:
            return left
    return []
