"""Losses as people write them, each a function (w, batch) -> (loss, auxiliary values) of `W` and `BATCH`."""
# ruff: noqa: B023, B905, B912

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.experimental import hijax
from jax.experimental import pallas as pl
from jax.extend.core import Primitive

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


def by_chunks(add_up):
    """Returns a masked mean whose sum `add_up(a chunk's sum, flat errors, flat mask)` takes."""
    return lambda e, m: add_up(lambda e, m: jnp.sum(jnp.sin(e) * m), e.ravel(), m.ravel()) / m.sum()


def by_slices(f, e, m, size):
    at = lambda i, x: lax.dynamic_slice_in_dim(x, i * size, size)  # noqa: E731
    return lax.fori_loop(0, len(e) // size, lambda i, total: total + f(at(i, e), at(i, m)), 0.0)


def halves(x):
    return jnp.split(x, 2)


CHUNKS = {
    "split": lambda f, e, m: sum(map(jax.checkpoint(f), halves(e), halves(m))),
    "slices": lambda f, e, m: sum(
        f(e[i : i + len(e) // 3], m[i : i + len(e) // 3]) for i in range(0, len(e), len(e) // 3)
    ),
    "a stack of sums": lambda f, e, m: jnp.stack(list(map(f, halves(e), halves(m)))).sum(),
    "a list of means": lambda f, e, m: (
        jnp.array([f(*x) / len(x[0]) for x in zip(halves(e), halves(m))]).mean() * len(e)
    ),
    "rows of a reshape": lambda f, e, m: sum(map(f, e.reshape(3, -1), m.reshape(3, -1))),
    "a loop over two slices": lambda f, e, m: by_slices(f, e, m, len(e) // 2),
    "a loop over slices of three": lambda f, e, m: by_slices(f, e, m, 3),
    "a loop over a reshape": lambda f, e, m: lax.fori_loop(
        0, 2, lambda i, total: total + f(e.reshape(2, -1)[i], m.reshape(2, -1)[i]), 0.0
    ),
    "a map over starts": lambda f, e, m: lax.map(
        lambda i: f(*(lax.dynamic_slice_in_dim(x, i, len(e) // 2) for x in (e, m))),
        jnp.arange(2) * (len(e) // 2),
    ).sum(),
    "put together again": lambda f, e, m: f(jnp.concatenate([jnp.cos(x) for x in halves(e)]), m),
    "labels by arange in each": lambda f, e, m: sum(
        f(jnp.stack([x, -x], 1)[jnp.arange(len(x)), y.astype(int)], y) for x, y in zip(halves(e), halves(m))
    ),
    "a loop inside each": lambda f, e, m: sum(
        f(lax.scan(lambda h, c: (jnp.tanh(h + c * x), None), jnp.zeros_like(x), jnp.arange(3.0))[0], y)
        for x, y in zip(halves(e), halves(m))
    ),
}
TABLE = jnp.linspace(0, 2, 64) ** 2

# Each is exact with any number of micro-batches.
MEANS = {
    **{f"chunks by {name}": by_chunks(add_up) for name, add_up in CHUNKS.items()},
    "a loop over indices": lambda e, m: lax.map(lambda i: e[i].sum(), jnp.arange(len(e))).mean(),
    "a slice of a table": lambda e, m: jnp.mean(e.mean(1) * TABLE[3 : len(e) + 3]),
    "a moving slice of a table": lambda e, m: jnp.mean(
        e.mean(1) * lax.dynamic_slice_in_dim(TABLE, len(e), len(e))
    ),
    "without NaN": lambda e, m: jnp.nan_to_num(masked(e, m) + 1),
    "if finite": lambda e, m: jnp.where(jnp.isfinite(loss := masked(e, m)), loss, 0),
    "bounded": lambda e, m: jnp.minimum(masked(e, m), 4.0),
    "nanmean": lambda e, m: jnp.nanmean(jnp.where(m, e, jnp.nan)),
    "the last position by flat indices": lambda e, m: e.ravel()[jnp.arange(len(e)) * 6 + 5].mean(),
    "the last token": lambda e, m: e.ravel()[jnp.arange(len(e)) * 6 + jnp.maximum(m.sum(1), 1) - 1].mean(),
    "clipped indices": lambda e, m: e.ravel()[jnp.clip(jnp.arange(len(e)) * 6 + 2, 0, e.size - 1)].mean(),
    "dense indices": lambda e, m: jnp.stack([e, -e], 2)[(*jnp.indices(e.shape), m.astype(int))].mean(),
    "ones added by index": lambda e, m: jnp.sin(e.at[jnp.arange(len(e)), m.sum(1) % 6].add(1.0)).mean(),
    "rows as right-hand sides": lambda e, m: jnp.linalg.solve(jnp.eye(6) + W[:6, :6], e.T).mean(),
    "a stack of sum and count": lambda e, m: jnp.divide(
        *lax.scan(
            lambda s, x: (s + jnp.stack([jnp.vdot(*x), x[1].sum()]), None),
            jnp.zeros(2),
            (e.reshape(2, -1), m.reshape(2, -1) * 1.0),
        )[0]
    ),
    "a count that is stacked with its sum": lambda e, m: jnp.divide(
        *jnp.stack([(e * m).sum(), m.sum() * 1.0])
    ),
    "padded with the edge": lambda e, m: masked(jnp.pad(e, [(0, 0), (1, 0)], "edge")[:, :6], m),
    "a kernel for each row": lambda e, m: jax.vmap(jnp.convolve)(e, e[:, :2]).mean(),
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
    counts = [
        m.sum(),
        len(e),
        np.float32(np.log(len(e))),
        jnp.ones_like(e).sum(),
        jnp.bincount((e > 0.3).ravel().astype(int), length=2),
    ]
    extremes = jnp.stack([e.max() / 2, m.sum(1).min().astype(float)]), e.min(0), (e > 1).any(), m.all()
    rows = e, e.reshape(-1), jnp.stack([e, 2 * e])
    return loss, (jnp.exp(loss / 8), masked(e, e > 0.3), e.T @ e, counts, extremes, rows)


def spreads(w, batch):
    e = errors(w, batch)
    return e.mean(), (e.std(), jnp.histogram(e, 3)[0], jax.nn.logsumexp(e), e - e.mean(0))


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


def biased_experts(bias):
    """Returns a loss whose sorted tokens get `bias(the experts' biases, their sizes, the tokens' positions)`."""

    def loss_fn(w, batch):
        x = batch["x"].reshape(-1, 8)
        choices = (x @ w[:, :3]).argmax(-1)
        order, sizes = jnp.argsort(choices), jnp.bincount(choices, length=3)
        y = lax.ragged_dot(x[order], jnp.stack([w, w.T, -w]), sizes) + bias(w[:3], sizes, jnp.arange(len(x)))
        return jnp.mean((y[jnp.argsort(order)] - x) ** 2), ()

    return loss_fn


def between_bounds(biases, sizes, at):
    ends = jnp.cumsum(sizes)
    return ((at[:, None] >= ends - sizes) & (at[:, None] < ends)) @ biases


class FusedMean(hijax.HiPrim):
    def __init__(self, e):
        self.in_avals, self.out_aval, self.params = (jax.typeof(e),), jax.typeof(np.float32(0)), {}
        super().__init__()

    def expand(self, e):
        return jnp.mean(e**2)

    def vjp_fwd(self, nonzeros, e):
        return self(e), e

    def vjp_bwd_retval(self, e, g):
        return (2 * g * e / e.size,)


def scattered_experts(w, batch):
    x = batch["x"].reshape(-1, 8)
    choices = (x @ w[:, :2]).argmax(-1)
    order = jnp.argsort(choices)
    y = lax.ragged_dot(x[order], jnp.stack([w, w.T]), jnp.bincount(choices, length=2)) + w[choices[order]]
    return jnp.mean((jnp.zeros_like(x).at[order].add(y) - x) ** 2), ()


ADDITIVE = {name: of_errors(mean) for name, mean in MEANS.items()} | {
    "logged": logged,
    "spreads": spreads,
    "a primitive of hijax": of_errors(lambda e, m: FusedMean(e)(e)),
    "biases by repeat": biased_experts(
        lambda b, sizes, at: jnp.repeat(b, sizes, 0, total_repeat_length=len(at))
    ),
    "biases by bounds": biased_experts(between_bounds),
    "biases by a search": biased_experts(
        lambda b, sizes, at: b[jnp.searchsorted(jnp.cumsum(sizes), at, "right")]
    ),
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

reverse = jax.custom_vjp(lambda x: x)
reverse.defvjp(lambda x: (x, None), lambda _, g: (-g,))
UNKNOWN = Primitive("unknown")
UNKNOWN.def_abstract_eval(lambda x: x)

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
    "a loop that reads another row": (
        lambda e, m: lax.map(lambda i: e[i] @ e[i // 2], jnp.arange(len(e))).mean(),
        "reads all rows",
    ),
    "a loop that uses its counter": (
        lambda e, m: lax.fori_loop(0, len(e), lambda i, total: total + i * e[i].sum(), 0.0),
        "row to row",
    ),
    "weighted chunks": (lambda e, m: sum((i + 1) * x.sum() for i, x in enumerate(halves(e))), "slice"),
    "chunks with other functions": (
        lambda e, m: jnp.sin(halves(e)[0]).sum() + jnp.cos(halves(e)[1]).sum(),
        "groups",
    ),
    "chunks with other columns": (
        lambda e, m: e[: len(e) // 2, :3].sum() + e[len(e) // 2 :, 3:].sum(),
        "slice",
    ),
    "chunks that are swapped": (lambda e, m: masked(jnp.concatenate(halves(e)[::-1]), m), "groups"),
    "one chunk twice": (lambda e, m: halves(e)[0].sum() + halves(e)[0].sum(), "slice"),
    "masked means of chunks": (lambda e, m: sum(map(masked, halves(e), halves(m))), "groups"),
    "positions in a chunk": (
        lambda e, m: lax.map(lambda x: x @ jnp.arange(len(x)), e.reshape(2, -1)).sum(),
        "rows",
    ),
    "a weight for each chunk of a scan": (
        lambda e, m: lax.map(
            lambda x: jnp.vdot(*x), (e[:, 0].reshape(2, -1), jnp.indices((2, len(e) // 2))[0])
        ).sum(),
        "groups",
    ),
    "a loop that leaves a chunk out": (
        lambda e, m: lax.fori_loop(0, 1, lambda i, total: total + e.reshape(2, -1)[i].sum(), 0.0),
        "slice",
    ),
    "a gradient that is clipped in each chunk": (
        lambda e, m: sum(jnp.sin(clipped(x)).sum() for x in halves(e)),
        "groups",
    ),
    "a gradient that is reversed in one chunk": (
        lambda e, m: jnp.sin(halves(e)[0]).sum() + jnp.sin(reverse(halves(e)[1])).sum(),
        "groups",
    ),
    "as many hard rows as positives": (
        lambda e, m: jnp.sort(e[:, 0]) @ (jnp.arange(len(e)) < m.sum(0)[5]),
        "compares rows",
    ),
    "offsets from the batch": (lambda e, m: e[jnp.arange(len(e)) + m[:, 0]].mean(), "picks rows"),
    "the first row by index": (
        lambda e, m: e[jnp.where(m[:, 0], 0, jnp.arange(len(e)))].mean(),
        "picks rows",
    ),
    "arange for the columns": (lambda e, m: e[m.sum(1), jnp.arange(len(e))].mean(), "picks rows"),
    "pairs of sorted rows": (lambda e, m: jnp.sort(e[:, 0]).reshape(-1, 2).max(1).mean(), "groups"),
    "groups with time first": (lambda e, m: e.T.reshape(-1, 3).max(1).mean(), "groups"),
    "a learned table": (lambda e, m: e[:, 0] @ jnp.pad(e.mean(0), (0, 58))[: len(e)], "by pad"),
    "a written block": (lambda e, m: lax.dynamic_update_slice(e, jnp.ones((2, 6)), (0, 0)).mean(), "slice"),
    "groups that were not counted": (
        lambda e, m: lax.ragged_dot(e, jnp.stack([jnp.eye(6), -jnp.eye(6)]), jnp.array([5, 11])).mean(),
        "not counted",
    ),
    "an unknown primitive": (lambda e, m: jnp.mean(e * UNKNOWN.bind(m)), "not known"),
    "a Python loop": (lambda e, m: sum(x.sum() for x in e), "Python loop"),
    "two halves": (lambda e, m: jnp.mean(e[: len(e) // 2] * e[len(e) // 2 :]), "slice of the rows"),
    "two groups": (lambda e, m: jnp.mean(jnp.multiply(*e.reshape(2, -1, 6))), "slice"),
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
