"""Implements gossip between W workers in NumPy float64, literally from the equations, as a reference for tests.

Sources: GASLoC (arXiv 2606.11081), DiLoCo (arXiv 2311.08105), streaming DiLoCo (arXiv 2501.18512), NoLoCo (arXiv
2506.10911). One worker after the other, full-size arrays, fragments as boolean masks, graphs as matrices: slow, and meant
to be read. Imports numpy only; nothing of the package imports it. Parameters are flat dicts {path: array}.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

Tree = dict[str, np.ndarray]


def add(a: Tree, b: Tree, factor: float = 1.0) -> Tree:
    """Returns a + factor * b for each leaf."""
    return {path: a[path] + factor * b[path] for path in a}


def mix(matrix: np.ndarray, trees: Sequence[Tree]) -> list[Tree]:
    """Mixes the workers' trees as z_i = sum_j matrix[i, j] y_j."""
    workers = range(len(trees))
    return [{path: sum(matrix[i, j] * trees[j][path] for j in workers) for path in trees[0]} for i in workers]


def _modulo_mix(matrix: np.ndarray, y: np.ndarray, rotation: np.ndarray, sampled: np.ndarray) -> np.ndarray:
    """Mixes the workers' chunks y, (W, N), in four bits: z_i = y_i + sum_j matrix[i, j] (an estimate of y_j - y_i)."""
    z = np.array(y, np.float64)
    r = z @ rotation.T
    for i, j in zip(*np.nonzero(matrix), strict=True):
        mantissa, exponent = np.frexp(0.55 * np.sqrt(np.mean((r[j, sampled] - r[i, sampled]) ** 2)))
        step = np.ldexp(np.round(64 * mantissa) / 64, exponent)
        if 0 < step < np.inf:
            own, received = (np.round(r[n] / step).astype(np.int64) % 16 for n in (i, j))
            levels = np.array([0, 1, 2, 3, 4, 5, 6, 7, 0, -7, -6, -5, -4, -3, -2, -1])[(received - own) % 16]
            z[i] += matrix[i, j] * step * (levels @ rotation)
    return z


def _two_bits(x: np.ndarray) -> np.ndarray:
    """Quantizes each Hadamard-rotated block of 512 to four levels, whose scale has the eight bits of bfloat16."""
    rotation = functools.reduce(np.kron, [np.array([[1, 1], [1, -1]]) / 2**0.5] * 9)
    blocks = x.reshape(-1, 512) @ rotation

    def bfloat16(value: np.ndarray) -> np.ndarray:
        mantissa, exponent = np.frexp(value)
        return np.ldexp(np.round(256 * mantissa) / 256, exponent)

    step = 1.248 * bfloat16(np.abs(blocks).mean(1, keepdims=True))
    levels = step * (np.clip(np.floor(blocks / step), -2, 1) + 0.5)
    levels[:, 0] = bfloat16(levels[:, 0])
    return (levels @ rotation).reshape(x.shape)


def mix_in_groups(
    anchors: np.ndarray, x: np.ndarray, size: int, matrix: np.ndarray, *codec: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Returns each worker's outer gradient and residual, (W, N), from its pseudo-gradient plus residual `x`.

    `matrix` mixes the groups, and `codec` is the rotation and the sample of `_modulo_mix` for one shard.
    """
    anchors, x = (a.reshape(len(matrix), size, size, -1) for a in (anchors, x))  # group, member, shard
    sent = np.where(np.eye(size, dtype=bool)[None, :, :, None], x, _two_bits(x))  # an owner keeps its shard
    proposals = anchors[:, 0] - sent.mean(1)
    mixed = np.stack([_modulo_mix(matrix, proposals[:, s], *codec) for s in range(size)], axis=1)
    gradients = _two_bits(anchors[:, 0] - mixed).reshape(len(matrix), -1).repeat(size, axis=0)
    return gradients, ((x - sent) / 2).reshape(gradients.shape)


def finite(tree: Tree) -> bool:
    return all(np.isfinite(x).all() for x in tree.values())


# ---- rules that turn a gradient into an update, one object a worker; inner and outer optimizers alike


class Sgd:
    """Implements optax's SGD: t <- g + mu t, with the update -eta t, or -eta (g + mu t) for Nesterov's momentum."""

    def __init__(self, learning_rate: float, momentum: float = 0.0, nesterov: bool = False):
        self.learning_rate, self.momentum, self.nesterov = learning_rate, momentum, nesterov
        self.trace: Tree | None = None

    def update(self, gradient: Tree, params: Tree) -> Tree:
        before = (
            {path: np.zeros_like(g) for path, g in gradient.items()} if self.trace is None else self.trace
        )
        self.trace = add(gradient, before, self.momentum)
        direction = add(gradient, self.trace, self.momentum) if self.nesterov else self.trace
        return {path: -self.learning_rate * d for path, d in direction.items()}


class Adam:
    """Implements Adam with bias correction and decoupled weight decay. The learning rate may be a schedule."""

    def __init__(
        self,
        learning_rate: float | Callable[[int], float],
        b1: float = 0.9,
        b2: float = 0.999,
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ):
        self.learning_rate, self.b1, self.b2, self.eps, self.decay = learning_rate, b1, b2, eps, weight_decay
        self.m: Tree = {}
        self.v: Tree = {}
        self.count = 0

    def update(self, gradient: Tree, params: Tree) -> Tree:
        rate = self.learning_rate(self.count) if callable(self.learning_rate) else self.learning_rate
        self.count += 1
        out = {}
        for path, g in gradient.items():
            m = self.b1 * self.m.get(path, np.zeros_like(g)) + (1 - self.b1) * g
            v = self.b2 * self.v.get(path, np.zeros_like(g)) + (1 - self.b2) * g**2
            m_hat, v_hat = m / (1 - self.b1**self.count), v / (1 - self.b2**self.count)
            self.m[path], self.v[path] = m, v
            out[path] = -rate * (m_hat / (np.sqrt(v_hat) + self.eps) + self.decay * params[path])
        return out


# ---- the outer step of all workers: (anchors, pseudo-gradients, matrix) -> new anchors


class Optax:
    """Implements Algorithm 1: theta <- theta + rule(theta - z), where z is the mix of theta - delta."""

    def __init__(self, make_rule: Callable[[], Any], num_workers: int):
        self.rules = [make_rule() for _ in range(num_workers)]

    def step(self, anchors: list[Tree], deltas: list[Tree], matrix: np.ndarray) -> list[Tree]:
        z = mix(matrix, [add(a, d, -1.0) for a, d in zip(anchors, deltas, strict=True)])
        pairs = zip(self.rules, anchors, z, strict=True)
        return [add(a, rule.update(add(a, z_i, -1.0), a)) for rule, a, z_i in pairs]


class LocalDAdam(Optax):
    """Implements Local-DAdam: theta <- theta - delta + rule(theta - mix(theta)). DAdam has the rule Sgd(1)."""

    def step(self, anchors: list[Tree], deltas: list[Tree], matrix: np.ndarray) -> list[Tree]:
        y = [add(a, d, -1.0) for a, d in zip(anchors, deltas, strict=True)]
        workers = zip(self.rules, y, anchors, mix(matrix, anchors), strict=True)
        return [add(y_i, rule.update(add(a, mean, -1.0), y_i)) for rule, y_i, a, mean in workers]


class Spice(Optax):
    """Implements SPICE (arXiv 2611.23053), where z averages a worker with those of its peers that sent an entry.

    Each leaf is cut into chunks of its own. The library first joins small leaves into one.
    """

    def __init__(
        self,
        make_rule: Callable[[], Any],
        num_workers: int,
        keep: int,
        decay: float = 0.95,
        chunk: int = 4096,
    ):
        super().__init__(make_rule, num_workers)
        self.keep, self.decay, self.chunk = keep, decay, chunk
        self.residuals: list[Tree] = [{} for _ in range(num_workers)]

    def step(self, anchors: list[Tree], deltas: list[Tree], matrix: np.ndarray) -> list[Tree]:
        workers = range(len(anchors))
        gradients: list[Tree] = [{} for _ in workers]
        for path in anchors[0]:
            z, masks = [], []
            for j, e in enumerate(self.residuals):
                old, delta = self.decay * e.get(path, 0.0), deltas[j][path]
                has_peer = any(matrix[i, j] for i in workers if i != j)
                masks.append(self._top_k_mask(old + delta) * has_peer)
                z.append(anchors[j][path] - delta - masks[j] * old)
                e[path] = (1 - masks[j]) * (old + delta)
            for i in workers:
                weights = [matrix[i, j] * (1 if j == i else masks[j]) for j in workers]
                gradients[i][path] = anchors[i][path] - sum(weights[j] * z[j] for j in workers) / sum(weights)
        return [add(a, rule.update(g, a)) for rule, a, g in zip(self.rules, anchors, gradients, strict=True)]

    def _top_k_mask(self, x: np.ndarray) -> np.ndarray:
        flat, mask = np.abs(x).reshape(-1), np.zeros(x.size)
        for start in range(0, x.size, self.chunk):
            mask[start + np.argsort(-flat[start : start + self.chunk], kind="stable")[: self.keep]] = 1
        return mask.reshape(x.shape)


class NesterovGossip:
    """Implements the explicit momenta z + gamma (z - z_prev), "mixed", and z + gamma (y - y_prev), "local"."""

    def __init__(self, learning_rate: float, gamma: float, momentum: str):
        self.learning_rate, self.gamma, self.momentum = learning_rate, gamma, momentum
        self.previous: list[Tree] | None = None

    def step(self, anchors: list[Tree], deltas: list[Tree], matrix: np.ndarray) -> list[Tree]:
        y = [add(a, d, -self.learning_rate) for a, d in zip(anchors, deltas, strict=True)]
        z = mix(matrix, y)
        moved = z if self.momentum == "mixed" else y
        previous = anchors if self.previous is None else self.previous
        self.previous = moved
        return [add(z_i, add(m, p, -1.0), self.gamma) for z_i, m, p in zip(z, moved, previous, strict=True)]


class NoLoCo:
    """Implements NoLoCo: m <- mu m - beta mix(delta) + k (mix(theta) - theta), and theta <- theta + m."""

    def __init__(self, learning_rate: float, momentum: float, pull: float):
        self.beta, self.mu, self.k = learning_rate, momentum, pull
        self.m: list[Tree] | None = None

    def step(self, anchors: list[Tree], deltas: list[Tree], matrix: np.ndarray) -> list[Tree]:
        if self.m is None:
            self.m = [{path: np.zeros_like(x) for path, x in a.items()} for a in anchors]
        drifts = mix(matrix, [{path: -d for path, d in delta.items()} for delta in deltas])
        means = mix(matrix, anchors)
        self.m = [
            {path: self.mu * m[path] + self.beta * g[path] + self.k * (mean[path] - a[path]) for path in a}
            for m, g, mean, a in zip(self.m, drifts, means, anchors, strict=True)
        ]
        return [add(a, m) for a, m in zip(anchors, self.m, strict=True)]


# ---- rounds


@dataclasses.dataclass
class Workers:
    """Simulates all workers of a run.

    Attributes:
      params: theta^i, equal at the start.
      inner: each worker's inner rule.
      outer: an outer step for each fragment.
      fragments: for each fragment {path: boolean mask}; one fragment of everything by default.
      delay: inner steps after which the exchange of a fragment arrives; 0: at the round's end.
      reference_steps: weigh pseudo-gradients by H_i / reference_steps; None: uniform.
    """

    params: list[Tree]
    inner: list[Any]
    outer: list[Any]
    fragments: list[dict[str, np.ndarray]] = dataclasses.field(default_factory=list)
    delay: int = 0
    reference_steps: int | None = None

    def __post_init__(self):
        self.params = [{path: np.array(x, np.float64) for path, x in p.items()} for p in self.params]
        if not self.fragments:
            self.fragments = [{path: np.ones(x.shape, bool) for path, x in self.params[0].items()}]
        self.anchors = [dict(p) for p in self.params]
        self.count = 0
        self.skipped = [0] * len(self.params)

    def round(
        self, gradient: Callable[[Tree, int, int], Tree], matrix: np.ndarray, steps: Sequence[int]
    ) -> None:
        """Runs one round with `steps[n]` local steps on worker n, whose gradients are `gradient(params, n, i)`."""
        mask = self.fragments[self.count % len(self.fragments)]
        if self.delay:
            sent = [dict(p) for p in self.params]
            new = self._take_outer_step(sent, matrix)
            self._take_local_steps(gradient, [0] * len(steps), [self.delay] * len(steps))
            for n in range(len(self.params)):
                for path, on in mask.items():
                    self.params[n][path] = np.where(
                        on, self.params[n][path] + new[n][path] - sent[n][path], self.params[n][path]
                    )
                    self.anchors[n][path] = np.where(on, new[n][path], self.anchors[n][path])
            self._take_local_steps(gradient, [self.delay] * len(steps), steps)
            self._drop_nonfinite()
        else:
            self._take_local_steps(gradient, [0] * len(steps), steps)
            self._drop_nonfinite()
            if self.reference_steps is not None:
                for n, taken in enumerate(steps):
                    drift = add(self.params[n], self.anchors[n], -1.0)
                    self.params[n] = add(self.anchors[n], drift, taken / self.reference_steps)
            new = self._take_outer_step(self.params, matrix)
            for n in range(len(self.params)):
                for path, on in mask.items():
                    self.params[n][path] = np.where(on, new[n][path], self.params[n][path])
                    self.anchors[n][path] = np.where(on, new[n][path], self.anchors[n][path])
        self.count += 1

    def mean(self) -> Tree:
        """Returns the mean of the workers' parameters."""
        return {path: np.mean([p[path] for p in self.params], axis=0) for path in self.params[0]}

    def consensus_distance(self) -> float:
        """Returns sqrt(mean_i |theta^i - mean|^2)."""
        mean = self.mean()
        squares = [sum(np.sum((p[path] - mean[path]) ** 2) for path in mean) for p in self.params]
        return float(np.sqrt(np.mean(squares)))

    def _take_local_steps(self, gradient: Callable, start: Sequence[int], stop: Sequence[int]) -> None:
        for n, rule in enumerate(self.inner):
            for i in range(start[n], stop[n]):
                self.params[n] = add(
                    self.params[n], rule.update(gradient(self.params[n], n, i), self.params[n])
                )

    def _take_outer_step(self, sent: list[Tree], matrix: np.ndarray) -> list[Tree]:
        # Whole models, of which the caller takes the fragment: entries do not act on each other.
        outer = self.outer[self.count % len(self.outer)]
        deltas = [add(a, p, -1.0) for a, p in zip(self.anchors, sent, strict=True)]
        return outer.step(self.anchors, deltas, matrix)

    def _drop_nonfinite(self) -> None:
        for n, p in enumerate(self.params):
            if not finite(p):
                self.params[n] = dict(self.anchors[n])
                self.skipped[n] += 1
