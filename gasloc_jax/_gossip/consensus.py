"""Computes how fast gossip reaches consensus, and whether outer momentum makes the workers diverge.

In a round of graph r each worker replaces x_i by sum_j W_r[i, j] x_j. W_r is doubly stochastic, so the mean over the workers
stays, and what matters is the squared distance from it: the disagreement.

A rule with momentum holds n values per parameter, including the parameter, and without local steps it is linear:
s <- C s + M (s - mix(s)), where C is `carried` and M is `mixed`. With L = I - W, so that s - mix(s) = L s:

Cyclic graphs (one graph too): the values of all workers change by A_r = C (x) I + M (x) L_r in the round of graph r. The
largest eigenvalue of the product of all A_r, without what is equal on all workers, is the factor of a cycle of R rounds,
and its power 2/R the factor of the squared disagreement in a round. It is exact. Circulant matrices, as of the ring and the
exponential graph, are diagonal in the Fourier basis, where the product splits into one n by n matrix per frequency.

Graphs drawn at random: in expectation. Along an eigenvector u of E[L] the second moments S (n, n) change by

    S <- C S C' + l1 (C S M' + M S C') + l2 M S M',    l1 = u' E[L] u,    l2 = u' E[L' L] u

and the factor is the largest eigenvalue of this n*n by n*n matrix. It is exact for random pairs, since all workers are
alike, and an estimate for a small pool of rings.
"""

import functools
import math
from collections.abc import Iterable, Sequence

import numpy as np

Matrices = Sequence[np.ndarray]  # a mixing matrix (W, W) for each graph


def cyclic_growth(matrices: Matrices, carried: np.ndarray, mixed: np.ndarray) -> float:
    """Returns the per-round factor of the squared consensus distance for graphs that are used cyclically."""
    num_workers = len(matrices[0])
    eye = np.eye(num_workers)
    if all(np.array_equal(x, np.roll(x, (1, 1), (0, 1))) for x in matrices):  # all are circulant
        spectra = (np.fft.fft(eye[0] - x[0])[1:] for x in matrices)  # of L; frequency 0 is the mean
        rounds = (carried + x[:, None, None] * mixed for x in spectra)
    else:
        centred = eye - 1.0 / num_workers  # removes the mean over the workers, which no L changes
        rounds = (np.kron(carried, centred) + np.kron(mixed, eye - x) for x in matrices)
    cycle = functools.reduce(lambda product, x: x @ product, rounds)
    return float(np.abs(np.linalg.eigvals(cycle)).max() ** (2.0 / len(matrices)))


def laplacian_moments(laplacians: Sequence[tuple[np.ndarray, np.ndarray]]) -> np.ndarray:
    """Returns l1 and l2 as (2, W - 1).

    Each Laplacian is given by `columns` and `values` (K, W), where L[i, columns[k, i]] += values[k, i].
    """
    num_workers = laplacians[0][0].shape[1]
    mean_l, mean_ltl = np.zeros((2, num_workers, num_workers))
    for columns, values in laplacians:
        np.add.at(mean_l, (np.arange(num_workers), columns), values / len(laplacians))
        # (L^T L)[a, b] sums L[i, a] L[i, b] over the rows i, that is over all pairs of each row's K entries.
        np.add.at(mean_ltl, (columns[:, None], columns), values[:, None] * values / len(laplacians))
    # The mean over the workers has eigenvalue 0 of E[L], all others at most 2. Adding 4 puts it last, to be left out.
    averaging = np.full((num_workers, num_workers), 1.0 / num_workers)
    _, modes = np.linalg.eigh(0.5 * (mean_l + mean_l.T) + 4.0 * averaging)
    modes = modes[:, :-1]
    return np.array([np.sum(modes * (x @ modes), axis=0) for x in (mean_l, mean_ltl)])


def random_growth(of_laplacian: np.ndarray, carried: np.ndarray, mixed: np.ndarray) -> float:
    """Returns the expected per-round factor of the squared consensus distance, given the `laplacian_moments`."""
    l1, l2 = of_laplacian[:, :, None, None]
    cross_terms = np.kron(carried, mixed) + np.kron(mixed, carried)
    moments = np.kron(carried, carried) + l1 * cross_terms + l2 * np.kron(mixed, mixed)
    return float(np.abs(np.linalg.eigvals(moments)).max())


def cyclic_spectral_gap(matrices: Matrices) -> float:
    """Returns the fraction of the squared consensus distance that one round removes, for cyclic graphs."""
    return max(0.0, 1.0 - cyclic_growth(matrices, np.ones((1, 1)), -np.ones((1, 1))))


def random_spectral_gap(matrices: Iterable[np.ndarray]) -> float:
    """Returns 1 - lambda_2(E[W' W]) for randomly drawn graphs, holding one of possibly thousands at a time."""
    total, count = np.zeros(()), 0
    for matrix in matrices:
        total, count = total + matrix.T @ matrix, count + 1
    ones = np.full_like(total, 1.0 / len(total))
    return float(1.0 - max(0.0, np.linalg.eigvalsh(total / count - ones)[-1]))


def distances_until_consensus(matrices: Matrices) -> list[float]:
    """Returns the relative consensus distance after each round of cyclic graphs, until it reaches 0.

    It is the root mean square over random starts. The list is empty if consensus is never exact.
    """
    num_workers = len(matrices[0])
    averaging, distances = np.full((num_workers, num_workers), 1.0 / num_workers), []
    product = np.eye(num_workers) - averaging
    for number in range(num_workers * len(matrices)):  # a product that ever becomes 0 does so by then
        product = (matrices[number % len(matrices)] - averaging) @ product
        distances.append(float(np.linalg.norm(product)) / math.sqrt(max(1, num_workers - 1)))
        if distances[-1] < 1e-12:
            return distances
    return []
