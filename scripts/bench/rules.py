"""Tries ideas for sparse and narrow exchanges before they are built. A rule is a set of options for `step`, below.

    JAX_PLATFORMS=cpu python scripts/bench/rules.py --rules density=0.1,b2=0.99 up=4,down=4 --learning-rate 3e-3
    JAX_PLATFORMS=cpu python scripts/bench/rules.py --rules basis=hadamard,up=1,down=1,move=sign,keep_up=0.9,keep_down=0

W workers are simulated on one device, with common parameters and each worker's own gradients. Matrices are processed as rows
of --row entries; norm scales are exchanged exactly and take steps of Adam.
Successful rules are built in scape_jax and compared by convergence.py.
"""

import dataclasses
import functools
import pathlib
import time
from collections.abc import Callable
from typing import Any, Literal, get_args, get_type_hints

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.flatten_util import ravel_pytree

from pallas_kernels.few_bits import hadamard
from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.train.preflight import open_data
from scape_gasloc.train.schedules import make_schedule
from scape_jax._baselines.demo import dct_basis
from scripts.bench import convergence
from scripts.bench._lib import loop

Matrix = jax.Array  # float32 (rows, entries of a row), or (W, rows, entries) with one matrix for each worker
Bits = Literal[1, 2, 3, 4, 32]  # bits of a value: those of LEVELS, or float32

# Bits -> the positive levels with the smallest mean square error for a normal distribution of variance 1 (Lloyd, Max).
LEVELS = {
    1: (0.7979,),
    2: (0.4528, 1.510),
    3: (0.2451, 0.7560, 1.344, 2.152),
    4: (0.1284, 0.3881, 0.6568, 0.9424, 1.256, 1.618, 2.069, 2.733),
}


@dataclasses.dataclass(frozen=True)
class Rule:
    """Which entries are exchanged, with how many bits, and how the parameters change."""

    density: float = 1.0
    """Fraction of each row that is exchanged in a step."""
    select: Literal["largest", "turns", "growth", "rows"] = "largest"
    """How entries are selected. largest: by the owner's residuals. turns: one part of the row after the other. growth: in
    turns, but half more in the rows whose residuals have grown most, and half less in the others. rows: whole rows, by the
    owner's residuals."""
    group: int = 1
    """Number of neighbours that are selected together."""
    basis: Literal["none", "hadamard", "signed", "dct"] = "none"
    """Basis in which gradients are sent, in tiles of up to 64 x 64 of the matrices."""
    up: Bits = 32
    """Bits of a value on the way to its owner."""
    down: Bits = 32
    """Bits of a value on the way back."""
    scaled: Literal["no", "factored", "v"] = "no"
    """Divide values by root mean squares of their row and column in the matrix, or by the root of v, as if all knew it."""
    move: Literal["adam", "adams", "sign", "adam_all", "muon"] = "adam"
    """adam, adams: exchanged entries take all the steps that they missed. Otherwise all entries move by the exchanged
    values: by their sign, by Adam's rule or by Muon's."""
    momentum: float = 0.0
    """Share of the momentum that owners add, with sign."""
    keep_up: float = 1.0
    """Factor for the workers' residuals in each step."""
    keep_down: float = 1.0
    """Factor for the owners' residuals in each step."""
    b1: float = 0.9
    b2: float = 0.95
    warmup: float = 0.1
    """Fraction of the run in which the density falls from 1."""

    def bits(self) -> float:
        """Bits for a parameter and step, times W / (W-1), without scales; a dense float32 all-reduce sends 64."""
        sends_mask = self.select == "largest" and self.density < 1
        mask = min(1.0, 16 * self.density) / self.group if sends_mask else 0.0
        return self.density * (self.up + self.down) + mask


class Matrices:
    """Converts the sparse part of the parameters to one matrix and back."""

    def __init__(self, params: Any, row: int):
        _, self._unravel = ravel_pytree(params)
        named = jax.tree_util.tree_leaves_with_path(params)
        is_matrix = ["norm" not in jax.tree_util.keystr(path) for path, _ in named]
        sizes = [p.size for _, p in named]
        self.shapes = [p.shape for (_, p), one in zip(named, is_matrix, strict=True) if one]
        order = np.argsort(~np.repeat(is_matrix, sizes), kind="stable")
        self._order, self._back = jnp.array(order), jnp.array(np.argsort(order))
        self.size = sum(int(np.prod(shape)) for shape in self.shapes)
        self.row, self._fill = row, -self.size % row

    def split(self, tree: Any) -> tuple[Matrix, jax.Array]:
        """Returns the matrix, (rows, row), and the dense rest, (1, n)."""
        flat = ravel_pytree(tree)[0][self._order]
        return self._rows(flat[: self.size]), flat[None, self.size :]

    def join(self, matrix: Matrix, rest: jax.Array) -> Any:
        """Reverses `split`."""
        return self._unravel(jnp.concatenate([matrix.reshape(-1)[: self.size], rest[0]])[self._back])

    def each(self, fn: Callable[[jax.Array], jax.Array], x: Matrix) -> Matrix:
        """Applies `fn` to every parameter matrix, (..., m, n); it must keep the shape."""
        parts = jnp.split(x.reshape(-1)[: self.size], np.cumsum([np.prod(s) for s in self.shapes])[:-1])
        pairs = zip(parts, self.shapes, strict=True)
        return self._rows(jnp.concatenate([fn(part.reshape(shape)).reshape(-1) for part, shape in pairs]))

    def _rows(self, flat: jax.Array) -> Matrix:
        return jnp.pad(flat, (0, self._fill)).reshape(-1, self.row)


def basis(kind: str, n: int, tile: int = 64) -> np.ndarray:
    """An orthonormal matrix (n, n) with tiles on the diagonal."""
    matrix = np.eye(n, dtype=np.float32)
    for first in range(0, n, tile):
        size = min(tile, n - first)
        if kind in ("hadamard", "signed"):
            size = 1 << (size.bit_length() - 1)
            waves = hadamard(size) / np.sqrt(size)
            if kind == "signed":  # random signs before the rotation, as in DRIVE
                waves = waves * np.random.RandomState(first).choice([-1.0, 1.0], size)
        else:
            waves = dct_basis(size)
        matrix[first : first + size, first : first + size] = waves
    return matrix


def turned(kind: str, inverse: bool, x: jax.Array) -> jax.Array:
    """Converts a matrix into the basis or back."""
    down, along = (basis(kind, n).T if inverse else basis(kind, n) for n in x.shape[-2:])
    return down @ x @ along.T


def factored(x: jax.Array) -> jax.Array:
    """The root mean square of each row times that of each column, divided by that of the matrix."""
    squares = x**2
    rows, columns = squares.mean(-1, keepdims=True), squares.mean(-2, keepdims=True)
    return jnp.sqrt(rows * columns / (rows.mean(-2, keepdims=True) + 1e-30))


def orthogonal(x: jax.Array) -> jax.Array:
    """Muon's step: five Newton-Schulz iterations bring the singular values near 1, and the step gets the size of Adam's."""
    tall = x.shape[-2] > x.shape[-1]
    y = jnp.swapaxes(x, -1, -2) if tall else x
    y = y / (jnp.linalg.norm(y, axis=(-2, -1), keepdims=True) + 1e-12)
    for _ in range(5):
        square = y @ jnp.swapaxes(y, -1, -2)
        y = 3.4445 * y + (-4.7750 * square + 2.0315 * square @ square) @ y
    return (jnp.swapaxes(y, -1, -2) if tall else y) * 0.2 * max(x.shape[-2:]) ** 0.5


def narrow(x: Matrix, bits: int, mask: jax.Array, unit: jax.Array | float = 1.0) -> Matrix:
    """Rounds the entries of x at `mask` to the nearest levels, with one scale for each row."""
    if bits == 32:
        return jnp.where(mask, x, 0.0)
    levels, x = jnp.array(LEVELS[bits]), jnp.where(mask, x / unit, 0.0)
    scale = jnp.sqrt(jnp.sum(x**2, -1, keepdims=True) / jnp.maximum(mask.sum(-1, keepdims=True), 1))
    nearest = jnp.searchsorted((levels[1:] + levels[:-1]) / 2, jnp.abs(x) / jnp.where(scale > 0, scale, 1.0))
    return jnp.where(mask, jnp.sign(x) * scale * levels[nearest], 0.0) * unit


def clipped(g: Matrix) -> Matrix:
    """Limits the norm to 1."""
    return g * jnp.minimum(1.0, 1.0 / jnp.maximum(jnp.linalg.norm(g), 1e-12))


def begin(theta: Matrix, workers: int) -> dict[str, Any]:
    """The state before the first step."""
    zeros = {name: jnp.zeros_like(theta) for name in ("m", "v", "age", "owed")}
    unsent = jnp.zeros((workers, *theta.shape))
    return {"theta": theta, "unsent": unsent, "mask": jnp.ones(theta.shape, bool), **zeros}


def step(
    rule: Rule,
    at: Matrices | None,
    s: dict[str, Any],
    g: Matrix,
    t: jax.Array,
    lr: jax.Array,
    keep: Any,
    decay: float,
) -> dict[str, Any]:
    """The state after step t, counted from 1, with the workers' gradients g, (W, rows, row).

    `keep` is the number of entries of a row that the next step exchanges.
    """
    each = (lambda fn, x: x) if at is None else at.each
    mask = s["mask"]
    if rule.basis != "none":
        g = jax.vmap(functools.partial(each, functools.partial(turned, rule.basis, False)))(g)
    unsent = s["unsent"] + g
    unit: Any = 1.0
    if rule.scaled == "factored":
        unit = jax.vmap(functools.partial(each, factored))(unsent)
    elif rule.scaled == "v":
        unit = jnp.sqrt(s["v"])
    if rule.scaled != "no":
        unit = unit + 1e-2 * jnp.sqrt(jnp.mean(unit**2)) + 1e-12
    sent = narrow(unsent, rule.up, mask, unit)
    unsent, mean = unsent - sent, sent.mean(0)

    if rule.move in ("adam", "adams"):
        u, new = missed_steps(rule, s, clipped(mean), t)
        owed = s["owed"] + jnp.where(mask, lr * u, 0.0)
        change = answer = narrow(owed, rule.down, mask)
        new = {name: jnp.where(mask, new[name], s[name]) for name in new}
    else:
        new = {"m": rule.b1 * s["m"] + mean}
        owed = s["owed"] + mean + rule.momentum * new["m"]
        answer = narrow(owed, rule.down, mask)
        back = functools.partial(turned, rule.basis, True)
        received = answer if rule.basis == "none" else each(back, answer)
        if rule.move == "sign":
            change = lr * jnp.sign(received)
        else:
            u, new = usual_step(rule, s, clipped(received), t)
            change = lr * (each(orthogonal, new["m"]) if rule.move == "muon" else u)
    theta = s["theta"] * (1 - lr * decay) - change
    age = jnp.where(mask, 0.0, s["age"] + 1)
    coming = next_mask(rule, unsent, g, age, t, keep)
    left = {"unsent": rule.keep_up * unsent, "owed": rule.keep_down * (owed - answer)}
    return s | new | left | {"theta": theta, "age": age, "mask": coming}


def usual_step(rule: Rule, s: dict[str, Any], g: Matrix, t: jax.Array) -> tuple[Matrix, dict[str, Matrix]]:
    """Adam's step, and its new moments."""
    m = rule.b1 * s["m"] + (1 - rule.b1) * g
    v = rule.b2 * s["v"] + (1 - rule.b2) * g**2
    return m / (1 - rule.b1**t) / (jnp.sqrt(v / (1 - rule.b2**t)) + 1e-8), {"m": m, "v": v}


def missed_steps(
    rule: Rule, s: dict[str, Any], mean: Matrix, t: jax.Array
) -> tuple[Matrix, dict[str, Matrix]]:
    """The steps that each entry missed, at once, as in scape(rule="replay") and "replay_adam"."""
    tau = s["age"] + 1
    m = rule.b1**tau * s["m"] + (1 - rule.b1**tau) * mean / tau
    total = (mean + (s["m"] - m) * rule.b1 / (1 - rule.b1)) / (1 - rule.b1**t)
    if rule.move == "adam":
        v = rule.b2**tau * s["v"] + (1 - rule.b2**tau) * mean**2 / tau
    else:
        v = rule.b2 * s["m"] ** 2 + (1 - rule.b2) * (mean / tau) ** 2
    u = total / (jnp.sqrt(v / (1 - rule.b2**t)) + 1e-8)
    return jnp.where(tau > 1, jnp.clip(u, -tau, tau), u), {"m": m, "v": v}


def ranked(score: jax.Array) -> jax.Array:
    """The rank of each entry along the last axis; 0 for the largest."""
    return jnp.argsort(jnp.argsort(-score, axis=-1), axis=-1)


def next_mask(rule: Rule, unsent: Matrix, g: Matrix, age: Matrix, t: jax.Array, keep: Any) -> jax.Array:
    """The entries that the next step exchanges."""
    workers, rows, row = unsent.shape
    if rule.select == "turns":
        return jnp.broadcast_to((jnp.arange(row) - t.astype(int) * keep) % row < keep, (rows, row))
    own = jnp.arange(rows) % workers, jnp.arange(rows)
    size = jnp.abs(unsent[own])
    if rule.select == "rows":
        return jnp.broadcast_to((ranked(size.sum(-1)) < rows * keep // row)[:, None], (rows, row))
    if rule.select == "growth":
        growth = size.sum(-1) / jnp.abs(g[own]).sum(-1)
        more = ranked(growth) < rows // 2
        return ranked(age) < jnp.where(more, keep + keep // 2, keep - keep // 2)[:, None]
    score = size.reshape(rows, -1, rule.group).sum(-1)
    return jnp.repeat(ranked(score) < keep // rule.group, rule.group, axis=-1)


@dataclasses.dataclass(frozen=True)
class Settings:
    """Rules on simulated workers, with the model and the text of convergence.py."""

    rules: tuple[str, ...]
    """Options of each rule, such as density=0.1,up=4,down=4."""
    steps: int = 400
    """Number of optimizer steps, a multiple of 50."""
    learning_rate: float = 3e-3
    """Peak learning rate; warm-up over 5 % of the steps, then a cosine to a tenth."""
    seed: int = 0
    """Seed of parameters and data."""
    workers: int = 8
    """Number of simulated workers."""
    row: int = 512
    """Number of entries in a row, among which some are selected; they share one scale."""


def parsed(text: str) -> Rule:
    """Reads the options of a rule."""
    kinds = get_type_hints(Rule)
    values: dict[str, Any] = {}
    for pair in filter(None, text.split(",")):
        name, _, value = pair.partition("=")
        if name not in kinds:
            raise SystemExit(f"there is no setting {name}. A rule has the settings {', '.join(kinds)}.")
        choices = get_args(kinds[name])
        kind = type(choices[0]) if choices else kinds[name]
        try:
            values[name] = kind(value)
        except ValueError:
            raise SystemExit(f"{name} must be a number, got {value!r}.") from None
        if choices and values[name] not in choices:
            raise SystemExit(f"{name} must be one of {', '.join(map(str, choices))}; got {value}.")
    rule = Rule(**values)
    if not 0 < rule.density <= 1:
        raise SystemExit(f"density must be above 0 and at most 1, got {rule.density}.")
    return rule


def run(settings: Settings, rule: Rule) -> float:
    """Trains with a rule; returns the validation loss."""
    shape = convergence.Settings(out=pathlib.Path(), steps=settings.steps, workers=settings.workers)
    config = convergence.configuration(shape, "adamw", settings.learning_rate, settings.seed)
    model, text = config.model.build(), open_data(config)
    schedule = make_schedule(config.schedule, settings.steps)
    loss, params = models.loss_fn(model), models.init_params(model, settings.seed)
    at, exact = Matrices(params, settings.row), Rule(b1=rule.b1, b2=rule.b2)

    def one(carry: Any, tokens: jax.Array) -> Any:
        state, rest, t = carry
        shares = {"tokens": tokens.reshape(settings.workers, -1, tokens.shape[-1])}
        theta = at.join(state["theta"], rest["theta"])
        losses, grads = jax.vmap(jax.value_and_grad(loss), in_axes=(None, 0))(theta, shares)
        g, g_rest = jax.vmap(at.split)(grads)
        progress = jnp.minimum(1.0, (t + 1) / max(1.0, rule.warmup * settings.steps))
        keep = jnp.round(settings.row * rule.density**progress)
        state = step(rule, at, state, g, t + 1.0, schedule(t), keep.astype(int), 0.1)
        rest = step(exact, None, rest, g_rest, t + 1.0, schedule(t), g_rest.shape[-1], 0.0)
        return (state, rest, t + 1), losses.mean()

    matrix, rest = at.split(params)
    carry = (begin(matrix, settings.workers), begin(rest, settings.workers), jnp.zeros((), int))
    advance = jax.jit(functools.partial(lax.scan, one))
    carry, _ = loop.train(advance, carry, convergence.batches(config, text, 50))
    params = at.join(carry[0]["theta"], carry[1]["theta"])
    return loop.held_out_loss(loss, params, text.validation, convergence.LENGTH)


def main(settings: Settings) -> None:
    """Prints the loss of each rule."""
    if settings.steps % 50:
        raise SystemExit(f"steps must be a multiple of 50, got {settings.steps}.")
    rules = [parsed(text) for text in settings.rules]
    if any(rule.group < 1 or settings.row % rule.group for rule in rules):
        raise SystemExit(f"group must divide a row of {settings.row} entries.")
    print(f"{len(rules)} rules, {settings.steps} steps each; compiling the first ...", flush=True)
    for text, rule in zip(settings.rules, rules, strict=True):
        began = time.perf_counter()
        loss = run(settings, rule)
        print(
            f"{loss:.3f}  {rule.bits():5.2f} bits  {text}  ({time.perf_counter() - began:.0f} s)", flush=True
        )


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
