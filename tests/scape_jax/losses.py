"""Losses as people write them, each a function (w, batch) -> (loss, auxiliary values) of `W` and `BATCH`."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.experimental import pallas as pl

draw = np.random.default_rng(0).standard_normal
W = draw((8, 8), np.float32) / 3
# The rows are unlike. Of four workers the first has no target, nor has one micro-batch of the third.
BATCH = {
    "x": draw((16, 6, 8), np.float32) + np.linspace(-1, 1, 16, dtype=np.float32)[:, None, None],
    "mask": np.arange(6) < np.array([0, 0, 0, 0, 6, 5, 6, 2, 0, 0, 1, 3, 6, 3, 4, 1])[:, None],
}


def errors(w, batch):
    return jnp.mean((jnp.tanh(batch["x"] @ w) - batch["x"]) ** 2, -1)


def of_errors(mean):
    return lambda w, batch: (mean(errors(w, batch), batch["mask"]), ())


def masked(e, m):
    return (e * m).sum() / m.sum()


def in_chunks(e, m, shape):
    def add(sums, part):
        return (sums[0] + (part[0] * part[1]).sum(), sums[1] + part[1].sum()), None

    return jnp.divide(*lax.scan(jax.checkpoint(add), (0.0, 0), (shape(e), shape(m)))[0])


@jax.custom_vjp
def fused_mean(e, m):
    return masked(e, m)


fused_mean.defvjp(lambda e, m: (masked(e, m), m), lambda m, g: (g * m / m.sum(), None))

# Each is exact with any number of micro-batches.
MEANS = {
    "plain": lambda e, m: e.mean(),
    "masked": masked,
    "a fixed divisor": lambda e, m: e.sum() / 96,
    "a bounded count": lambda e, m: (e * m)[:, 5].sum() / jnp.maximum(m[:, 5].sum(), 1),
    "chunks of positions": functools.partial(in_chunks, shape=jnp.transpose),
    "chunks of tokens": functools.partial(in_chunks, shape=lambda x: x.reshape(-1, 3)),
    "two chunks": functools.partial(in_chunks, shape=lambda x: x.reshape(2, -1)),
    "a custom rule": fused_mean,
    "cut to the size of the settings": lambda e, m: masked(e[:16], m[:16]),
    "a branch": lambda e, m: lax.cond(m.any(), masked, lambda e, m: 0.0, e, m),
    "a mask for the last rows": lambda e, m: masked(e.mean(1), jnp.arange(len(e)) < 11),
    "two terms and an unmasked one": lambda e, m: masked(e, m) + masked(e**2, ~m) + e.mean(),
    "for each row, in a loop": lambda e, m: lax.map(
        lambda x: (x[0] * x[1]).sum() / (x[1].sum() + 1), (e, m)
    ).mean(),
    "for each position": lambda e, m: jnp.mean((e * m).sum(0) / m.sum(0)),
    "epsilon": lambda e, m: (1 / (jnp.sum(m) + 1e-8)) * jnp.sum(e * m),
    "where": lambda e, m: jnp.mean(e, where=m),
    "two means": lambda e, m: jnp.mean(e * m) / jnp.maximum(jnp.mean(m), 0.1),
    "weights": lambda e, m: jnp.sum(e * (m / m.sum(keepdims=True))),
    "lengths": lambda e, m: jnp.vdot(e, m) / jnp.clip(jnp.count_nonzero(m, axis=1).sum(), 1),
    "stacked": lambda e, m: (
        jnp.stack([(e * m).sum(), (e * ~m).sum()]) / jnp.stack([m.sum(), (~m).sum()])
    ).sum(),
    "guarded": lambda e, m: jnp.where(m.sum() > 0, (e * m).sum() / jnp.where(m.sum() == 0, 1, m.sum()), 0),
    "in a fori_loop": lambda e, m: (e * m).sum() / lax.fori_loop(0, 6, lambda t, n: n + m[:, t].sum(), 0),
    "by segments": lambda e, m: (e * m).sum() / jax.ops.segment_sum(m.ravel() * 1.0, m.ravel() * 0, 1)[0],
    "labels by arange": lambda e, m: e[jnp.arange(len(e)), m.sum(1) % 6].mean(),
    "labels by NumPy's arange": lambda e, m: e[np.arange(len(e)), m.sum(1) % 6].mean(),
    "labels along an axis": lambda e, m: jnp.take_along_axis(e, m.sum(1, keepdims=True) % 6, 1).mean(),
    "a mean in each of two chunks": lambda e, m: lax.map(jnp.mean, (e * m).reshape(2, -1)).mean(),
    "chunks of three tokens": lambda e, m: lax.map(jnp.sin, e.ravel(), batch_size=3).mean(),
    "labels for two inputs": lambda e, m: jnp.mean(
        jnp.concatenate([e, e * m]).T * jnp.repeat(jnp.arange(2), len(e))[None]
    ),
    "flat indices": lambda e, m: e.ravel()[jnp.arange(len(e)) * 6 + m.sum(1) % 6].mean(),
    "pairs side by side": lambda e, m: jax.nn.softplus(e[::2] - e.reshape(-1, 2, 6)[:, 1]).mean(),
    "two inputs in one pass": lambda e, m: jnp.subtract(
        *jnp.split(jnp.sin(jnp.concatenate([e, e * m])), 2)
    ).mean(),
}


def logged(w, batch):
    e, m = errors(w, batch), batch["mask"]
    loss = masked(e, m) + jnp.sum(w**2)
    counts = [m.sum(), len(e), jnp.ones_like(e).sum(), jnp.bincount((e > 0.3).ravel().astype(int), length=2)]
    extremes = jnp.stack([e.max() / 2, m.sum(1).min().astype(float)]), e.min(0), (e > 1).any(), m.all()
    rows = e, e.reshape(-1), jnp.stack([e, 2 * e])
    return loss, (jnp.exp(loss / 8), masked(e, e > 0.3), e.T @ e, counts, extremes, rows)


def layers(w, batch):
    def layer(x, w):
        x = jnp.tanh(x @ w)
        return x, (x.max(), (x > 0).sum())

    x, peaks = lax.scan(jax.checkpoint(layer), batch["x"], jnp.stack([w, w.T, -w]))
    return jnp.mean(x**2), peaks


def kernel(w, batch):
    @jax.custom_vjp
    def doubled(x):
        def body(x, out):
            out[...] = 2 * x[...]

        block = pl.BlockSpec((1, 6), lambda row: (row, 0))
        like = jax.ShapeDtypeStruct(x.shape, x.dtype)
        return pl.pallas_call(body, like, grid=(len(x),), in_specs=[block], out_specs=block, interpret=True)(
            x
        )

    doubled.defvjp(lambda x: (doubled(x), None), lambda _, g: (doubled(g),))
    return jnp.mean(doubled(errors(w, batch)) ** 2), ()


def sorted_experts(w, batch, balance=0.0):
    """Sends each token to two experts. ragged_dot needs local counts, and the balancing loss global ones."""
    x = batch["x"].reshape(-1, 8)
    gates = jax.nn.softmax(x @ w[:, :4])
    weights, choices = lax.top_k(gates, 2)
    order, counts = jnp.argsort(choices.ravel()), jax.nn.one_hot(choices, 4).sum((0, 1))
    y = lax.ragged_dot(x[order // 2], jnp.stack([w, w.T, -w, w * w]), counts.astype(int))
    y = jnp.einsum("tkd,tk->td", y[jnp.argsort(order)].reshape(-1, 2, 8), weights)
    return jnp.mean((y - x) ** 2) + (balance and balance * jnp.sum(counts / len(x) * gates.mean(0))), counts


def scattered_experts(w, batch):
    x = batch["x"].reshape(-1, 8)
    choices = (x @ w[:, :2]).argmax(-1)
    order = jnp.argsort(choices)
    y = lax.ragged_dot(x[order], jnp.stack([w, w.T]), jnp.bincount(choices, length=2)) + w[choices[order]]
    return jnp.mean((jnp.zeros_like(x).at[order].add(y) - x) ** 2), ()


ADDITIVE = {name: of_errors(mean) for name, mean in MEANS.items()} | {
    "logged": logged,
    "layers": layers,
    "a kernel": kernel,
    "sorted experts": jax.checkpoint(sorted_experts),
    "scattered experts": scattered_experts,
    "an embedding": lambda w, batch: (jnp.mean(w[batch["mask"].sum(1)] ** 2 * batch["x"][:, 0]), ()),
    "a convolution": lambda w, batch: (jnp.mean(lax.conv(batch["x"], w[:, :6, None], (1,), "SAME") ** 2), ()),
}


def batch_norm(w, batch):
    h = batch["x"] @ w
    return jnp.mean(jnp.tanh((h - h.mean(0)) / h.std(0)) * batch["x"]), h.var(0)


def masked_batch_norm(w, batch):
    e, m = errors(w, batch), batch["mask"] | (np.arange(6) < 2)
    return masked(jnp.cos((e - masked(e, m)) / jnp.sqrt(masked(e**2, m))), m), ()


def sinkhorn(w, batch):
    scores = jnp.exp(batch["x"][:, 0] @ w)

    def balance(state):
        q = state[0] / state[0].sum(0)
        return q / q.sum(1, keepdims=True), state[1] + 1

    q, steps = lax.while_loop(lambda s: s[0].sum(0).std() > 0.01, balance, (lax.stop_gradient(scores), 0))
    return -jnp.mean(q * jnp.log(scores)), steps


@jax.custom_vjp
def clipped(x):
    return x


clipped.defvjp(lambda x: (x, None), lambda _, g: (g / jnp.linalg.norm(g),))

# These have statistics of the batch, and are exact with one micro-batch.
COUPLED = {
    "batch normalization": batch_norm,
    "balanced experts": functools.partial(sorted_experts, balance=4.0),
    "the root of a mean": of_errors(lambda e, m: jnp.sqrt(masked(e, m))),
    "a count by the model": of_errors(lambda e, m: masked(e, e > 0.3)),
    "masked batch normalization": masked_batch_norm,
    "covariance": lambda w, b: (((b["x"][:, 0] @ w).T @ b["x"][:, 1] / len(b["x"])).std(), ()),
    "the worst rows": of_errors(lambda e, m: jax.nn.logsumexp(e) + e.max()),
    "the worst row, in a loop": of_errors(
        lambda e, m: (
            e.mean()
            / lax.scan(lambda top, x: (jnp.maximum(top, x.max()), None), 0.0, lax.stop_gradient(e))[0]
        )
    ),
    "sinkhorn": sinkhorn,
    "a gradient of norm 1": lambda w, b: (errors(clipped(w), b).mean() + clipped(errors(w, b)).std(), ()),
}

REFUSED = {
    "contrastive": (lambda e, m: jax.nn.logsumexp(e @ e.T, 1).mean(), "compares rows"),
    "time first": (
        lambda e, m: lax.scan(lambda h, x: (jnp.tanh(h + x), None), e[0] * 0, e)[0].mean(),
        "rows|row to row",
    ),
    "a state from row to row": (
        lambda e, m: lax.scan(lambda h, x: (h / 2 + x.sum(), h), 0.0, e)[0],
        "row to row",
    ),
    "a loop over indices": (
        lambda e, m: lax.map(lambda i: e[i].sum(), jnp.arange(len(e))).mean(),
        "reads all rows",
    ),
    "a Python loop": (lambda e, m: sum(x.sum() for x in e), "Python loop"),
    "two halves": (lambda e, m: jnp.mean(e[: len(e) // 2] * e[len(e) // 2 :]), "slice of the rows"),
    "two groups": (lambda e, m: jnp.mean(jnp.multiply(*e.reshape(2, -1, 6))), "groups of rows"),
    "labels for two halves": (
        lambda e, m: e[:, 0] @ jnp.concatenate([jnp.ones(len(e) // 2), jnp.zeros(len(e) // 2)]),
        "compares",
    ),
    "repeated labels": (lambda e, m: e[:, 0] @ jnp.repeat(jnp.arange(2.0), len(e) // 2), "compares rows"),
    "a half that is set": (lambda e, m: e[:, 0] @ jnp.zeros(len(e)).at[: len(e) // 2].set(1), "rows"),
    "groups as columns": (lambda e, m: jnp.diff(e[:, 0].reshape(2, -1).T).std(), "groups of rows"),
    "weighted groups": (
        lambda e, m: jnp.mean(e[:, 0].reshape(2, -1) * jnp.array([[1.0], [2.0]])),
        "groups of rows",
    ),
    "statistics of chunks": (
        lambda e, m: lax.map(lambda x: masked(*x), (e.reshape(2, -1), m.reshape(2, -1))).mean(),
        "groups",
    ),
    "roots of chunks": (lambda e, m: jnp.sqrt(lax.map(jnp.sum, e.reshape(2, -1))).mean(), "groups of rows"),
    "segments of eight": (
        lambda e, m: jnp.mean(jax.ops.segment_sum(e, jnp.arange(len(e)) // 8, len(e)) ** 2),
        "picks rows",
    ),
    "the first of eight": (lambda e, m: jnp.mean(e * e[jnp.arange(len(e)) // 8 * 8]), "picks rows"),
    "a half by index": (lambda e, m: e[jnp.arange(len(e) // 2)].mean(), "picks rows"),
    "sorted columns": (lambda e, m: jnp.abs(jnp.diff(jnp.sort(e, 0))).mean(), "sorts several"),
    "neighbours": (lambda e, m: jnp.mean(e[1:] * e[:-1]), "slice of the rows"),
    "rolled": (lambda e, m: jnp.mean(e * jnp.roll(e, 1, 0)), "rows"),
    "the next row by index": (lambda e, m: jnp.mean(e * e[(jnp.arange(len(e)) + 1) % len(e)]), "picks rows"),
    "reversed": (lambda e, m: jnp.mean(e * e[::-1]), "rev along"),
    "mixup": (lambda e, m: jnp.mean(e * jax.random.permutation(jax.random.key(0), e)), "picks rows"),
    "indices from the batch": (lambda e, m: jnp.mean(e * e[m.sum(1)]), "picks rows"),
    "capacity": (lambda e, m: jnp.mean(e * (jnp.cumsum(m, 0) < 3)), "cumsum along"),
    "ranks": (lambda e, m: jnp.mean(e[:, 0] * jnp.argsort(jnp.argsort(e[:, 0]))), "ranks"),
    "weights by rank": (lambda e, m: jnp.mean(jnp.sort(e[:, 0]) * jnp.arange(len(e))), "compares rows"),
    "two sorts": (lambda e, m: jnp.mean(jnp.sort(e[:, 0]) * jnp.sort(e[:, 1])), "compares rows"),
    "the hardest rows": (lambda e, m: lax.top_k(e[:, 0], 3)[0].mean(), "top_k"),
    "the first row": (lambda e, m: e[0].mean(), "rows"),
    "a written size": (lambda e, m: e.reshape(96).mean(), "works for 16 rows but not for"),
}
