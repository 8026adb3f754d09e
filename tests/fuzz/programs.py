"""Composes a random loss function from `operations`, as source text that a seed determines."""

import dataclasses
import random
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from tests.fuzz import operations

ROWS, L, D = 16, 3, 4
_GROUPS = "BY_ROW", "BY_POSITION", "WITH_STATISTICS", "MIXING", "MEANS", "TOTALS", "SPREADS"
LINES = {
    name: [x.split(" = ", 1) for x in getattr(operations, name).strip().splitlines()] for name in _GROUPS
}
_START = {"T": "x @ w", "E": "jnp.sin(x @ w).sum(2)", "V": "jnp.cos(x @ w)[:, 0, 0]", "M": "mask", "I": "ids"}
_START |= {"F": "x.reshape(-1, D) @ w.T", "S": "jnp.mean(jnp.cos(x @ w))"}


def experts(x, w, bias):
    """Sorts tokens by expert, multiplies them, adds each expert's bias in one of three ways, and restores their order."""
    choice = (x @ w[:, :3]).argmax(-1)
    order, sizes = jnp.argsort(choice), jnp.bincount(choice, length=3)
    y = lax.ragged_dot(x[order], jnp.stack([w, w.T, -w]), sizes)
    if bias == "gather":
        y += w[choice[order]]
    elif bias == "repeat":
        y += jnp.repeat(w[:3], sizes, axis=0, total_repeat_length=len(x))
    elif bias == "bounds":
        ends, at = jnp.cumsum(sizes), jnp.arange(len(x))[:, None]
        y += ((at >= ends - sizes) & (at < ends)) @ w[:3]
    return y[jnp.argsort(order)]


@dataclasses.dataclass(frozen=True)
class Program:
    """Holds the lines of a function, and the groups of operations that they come from."""

    seed: int
    lines: tuple[str, ...]
    groups: frozenset[str]

    @property
    def source(self) -> str:
        return "def run(w, x, mask, ids, step, draw):\n" + "".join(f"    {line}\n" for line in self.lines)

    def inputs(self):
        """Returns w and the batch. Its rows are unlike, and the first worker's have no target."""
        rng = np.random.default_rng(self.seed)
        x = (
            rng.standard_normal((ROWS, L, D), np.float32)
            + np.linspace(-1, 1, ROWS, dtype=np.float32)[:, None, None]
        )
        lengths = rng.integers(L + 1, size=ROWS) * (np.arange(ROWS) >= 4)
        lengths[-1] = L
        x = x.astype(jnp.result_type(float))
        batch = {
            "x": x,
            "mask": np.arange(L) < lengths[:, None],
            "ids": rng.integers(D, size=(ROWS, L), dtype=np.int32),
        }
        return rng.standard_normal((D, D), np.float32).astype(x.dtype) / 2, batch

    def loss_fn(self):
        """Returns (w, batch, step, given draws) -> (loss, (auxiliary values, draws))."""
        names = {
            "jax": jax,
            "jnp": jnp,
            "np": np,
            "lax": lax,
            "random": jax.random,
            "optax": optax,
            "L": L,
            "D": D,
        }
        names |= {"experts": experts, "table": jnp.asarray(np.random.default_rng(0).uniform(0, 2, 64))}
        exec(compile(self.source, f"<program {self.seed}>", "exec"), names)

        def loss_fn(w, batch, step, given=None):
            draws = []

            def draw(fn):
                key = jax.random.fold_in(jax.random.key(len(draws)), step)
                draws.append(fn(key) if given is None else given[len(draws)])
                return draws[-1]

            loss, aux = names["run"](w, **batch, step=step, draw=draw)
            return loss, (aux, draws)

        return loss_fn


def compose(seed: int) -> Program:
    """Returns a program of a few operations, each of which feeds the loss or an auxiliary value."""
    rng, lines, groups = random.Random(seed), [], set()
    shares = rng.choice([(1, 0, 0, 0)] * 3 + [(2, 1, 0, 0), (3, 0, 1, 0), (2, 0, 0, 1), (2, 0, 0, 1)])

    def value(kind: str, depth: int, among: str | None = None) -> str:
        group = (
            among
            or rng.choices(
                ("MEANS" if kind == "S" else "BY_ROW", "BY_POSITION", "WITH_STATISTICS", "MIXING"), shares
            )[0]
        )
        choices = [text for result, text in LINES[group] if result == kind]
        text = _START.get(kind, "")
        if choices and depth > 0:
            text = re.sub(r"«(.*?)»", lambda found: rng.choice(found[1].split("|")), rng.choice(choices))
            groups.add(group)
        # One operand goes on for longer, which gives long chains in short programs.
        longest = rng.randrange(max(1, text.count("$")))
        depths = iter(
            depth - 1 if i == longest else rng.randint(0, 1) * (depth > 1) for i in range(text.count("$"))
        )
        text = re.sub(r"\$(\w)", lambda found: value(found[1], next(depths)), text)
        lines.append(f"{kind.lower()}{len(lines)} = {text}")
        return lines[-1].split()[0]

    loss = value("S", rng.randint(2, 6))
    aux = [
        value("A", rng.randint(1, 3), rng.choice(["TOTALS"] * 4 + ["SPREADS"]))
        for _ in range(rng.randint(0, 2))
    ]
    return Program(seed, (*lines, f"return {loss}, [{', '.join(aux)}]"), frozenset(groups))
