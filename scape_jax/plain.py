"""Writes SCAPE, onebit, compress, whitening and overlap in a few lines each, as one step of all workers on one matrix.

Sources: SCAPE, arXiv 2607.01678, Algorithm 1, with the update of AdamS, arXiv 2505.16363. `onebit` is ours;
`_onebit/optimizer.py` says where its parts come from.

All workers live in one array with a leading axis W, and every `.mean(0)` over it is what crosses the network.
`scape_jax.scape` and `scape_jax.onebit` take the same steps with each worker on devices of its own. They add what a model
needs: many matrices, small parameters that are sent densely, a warm-up of the density, and steps that are skipped where a
gradient is not finite.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array


def scape_step(
    theta: Array,
    m: Array,
    e: Array,
    mask: Array,
    g: Array,
    t: int | Array,
    *,
    density: float = 0.1,
    learning_rate: float = 1e-3,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    clip_norm: float = 1.0,
) -> tuple[Array, Array, Array, Array]:
    """Takes step t = 1, 2, ... of SCAPE as published, and returns the new (theta, m, e, mask).

    With g^n the gradient of worker n, e^n its residual, and M the mask, which is the same on all workers:

        mt^n  = b1 m_{t-1} + (1-b1) g^n + e^n_{t-1}     the first moment, as far as worker n knows it
        e^n_t = mt^n off M_{t-1}, 0 on it               error feedback: what is not sent now is sent later
        bbar  = mean_n mt^n on M_{t-1}                  the only all-reduce: d N numbers
        ghat  = (bbar - b1 m_{t-1}) / (1-b1)            the averaged gradient, which nobody sent
        ghat  = ghat min(1, c / |ghat|)                 clipped by its norm
        m_t   = b1 m_{t-1} + (1-b1) ghat on M_{t-1}, 0 off it
        v_t   = b2 m_{t-1}^2 + (1-b2) ghat^2            rebuilt in every step, never stored
        theta = theta - eta (m_t / (1-b1^t) / (sqrt(v_t / (1-b2^t)) + eps) + lam theta)
        M_t   = the largest d N / W entries |mt^n| in the shard of each worker n

    Args:
      theta, m, mask: the matrix, its first moment (0 at first) and the mask (True at first), each of N entries.
      e, g: (W, *shape of theta), e 0 at first. W must divide N.
      t: number of this step, from 1 on.
      density: d. Selection is that of `scape(rule="paper", block_size="leaf")`.
      clip_norm: c; jnp.inf for no clipping.

    Example:
      >>> import jax.numpy as jnp
      >>> from scape_jax.plain import scape_step
      >>> theta, e = jnp.ones((8, 16)), jnp.zeros((4, 8, 16))  # four workers
      >>> m, mask = jnp.zeros(theta.shape), jnp.ones(theta.shape, bool)
      >>> for t in (1, 2, 3):
      ...     theta, m, e, mask = scape_step(theta, m, e, mask, jnp.ones(e.shape), t, density=0.25)
      >>> int(mask.sum())
      32
    """
    semi = b1 * m[None] + (1 - b1) * g + e
    e = jnp.where(mask[None], 0.0, semi)
    sent = semi.mean(0)  # of which only the entries on the mask are used
    ghat = jnp.where(mask, (sent - b1 * m) / (1 - b1), 0.0)
    ghat *= jnp.minimum(1.0, clip_norm / jnp.linalg.norm(ghat))
    m_new = jnp.where(mask, b1 * m + (1 - b1) * ghat, 0.0)
    v = b2 * m**2 + (1 - b2) * ghat**2
    u = m_new / (1 - b1**t) / (jnp.sqrt(v / (1 - b2**t)) + eps)
    theta = theta - learning_rate * (u + weight_decay * theta)

    n = jnp.arange(len(g))
    local = jnp.abs(semi).reshape(len(g), len(g), -1)[n, n]  # (W, N/W): what worker n knows of shard n
    _, largest = jax.lax.top_k(local, round(density * local.shape[1]))
    mask = jnp.zeros(local.shape, bool).at[n[:, None], largest].set(True)
    return theta, m_new, e, mask.reshape(theta.shape)


def compensated_step(
    theta: Array,
    m: Array,
    e: Array,
    mask: Array,
    tau: Array,
    g: Array,
    t: int | Array,
    *,
    density: float = 0.1,
    learning_rate: float = 1e-3,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    clip_norm: float = 1.0,
) -> tuple[Array, Array, Array, Array, Array]:
    """Takes step t = 1, 2, ... of `scape`'s default rule, and returns the new (theta, m, e, mask, tau).

    It differs from `scape_step`, whose arguments it takes, in these lines:

        g^n = g^n min(1, c sqrt(W) / |g^n|)             each worker clips, so no residual is clipped away
        z   = |sum_n x^n| / sqrt(sum_n (x^n)^2)         how far the workers agree, where x^n = mt^n - b1 m_{t-1}
        phi = min(1, 100 / t)                           how early in the run it is
        s   = 1 + (1 - phi/2) z (D - 1)                 makes up for the distance D = min(tau, sqrt(tau / (1-b1)))
        v_t = b2 m_{t-1}^2 + (1-b2) (ghat / s)^2        so that the step is s times as long
        m_t = m_t / (1 + phi (1-b1) (tau - 1))          after the update, since early momentum goes stale
        M_t = the largest tau |mt^n| of each window of 1 / d entries, in shard (n + t) mod W of each worker n

    Worker n computes its gradient at `look_ahead(...)[n]`. The library also quantizes the values that it sends to int8,
    and takes z = 1 if all workers send the same values.

    Args:
      tau: for each entry the steps since it was last sent, 1 at first and at most 255.

    Example:
      >>> import jax.numpy as jnp
      >>> from scape_jax.plain import compensated_step
      >>> theta, e = jnp.ones((8, 16)), jnp.zeros((4, 8, 16))  # four workers
      >>> state = theta, jnp.zeros(theta.shape), e, jnp.ones(theta.shape, bool), jnp.ones(theta.shape)
      >>> for t in (1, 2):
      ...     state = compensated_step(*state, jnp.ones(e.shape), t, density=0.25)
      >>> int((state[-1] == 2).sum())  # the entries that step 2 did not send
      96
    """
    g = jax.vmap(lambda x: x * jnp.minimum(1.0, clip_norm * len(g) ** 0.5 / jnp.linalg.norm(x)))(g)
    semi = b1 * m[None] + (1 - b1) * g + e
    e = jnp.where(mask[None], 0.0, semi)
    m_new = jnp.where(mask, semi.mean(0), 0.0)
    ghat = (m_new - b1 * m) / (1 - b1)
    x = semi - b1 * m[None]
    z = jnp.nan_to_num(jnp.abs(x.sum(0)) / jnp.linalg.norm(x, axis=0))
    z = jnp.clip(0.3 + 0.7 * jnp.round((z - 0.3) / 0.7), 0.3, 2.4)  # in two bits
    phi = jnp.minimum(1, 100 / t)
    s = 1 + (1 - phi / 2) * z * (jnp.minimum(tau, jnp.sqrt(tau / (1 - b1))) - 1)
    v = b2 * m**2 + (1 - b2) * (ghat / s) ** 2
    u = m_new / (1 - b1**t) / (jnp.sqrt(v / (1 - b2**t)) + eps)
    theta = theta - learning_rate * (u + weight_decay * theta)
    m_new /= 1 + phi * (1 - b1) * (tau - 1)
    scores = jnp.abs(semi) * tau[None]
    tau = jnp.where(mask, 1, jnp.minimum(tau + 1, 255))

    shard, window = jnp.arange(len(g)), round(1 / density)
    padding = (0, 0), (0, -theta.size % (len(g) * window))
    scores = jnp.pad(scores.reshape(len(g), -1), padding, constant_values=-1)
    local = scores.reshape(len(g), len(g), -1, window)[(shard - t) % len(g), shard]
    mask = jax.nn.one_hot(local.argmax(-1), window, dtype=bool).reshape(-1)[: theta.size]
    return theta, m_new, e, mask.reshape(theta.shape), tau


def look_ahead(
    theta: Array,
    e: Array,
    tau: Array,
    t: int | Array,
    *,
    learning_rate: float = 1e-3,
    b1: float = 0.9,
    b2: float = 0.95,
) -> Array:
    """Returns the points (W, *shape) at which the workers compute their gradients for step t of `compensated_step`.

    Each worker moves an entry by up to half of the step that it would take now, if the mean had its own residual's sign.

    Example:
      >>> import jax.numpy as jnp
      >>> from scape_jax.plain import look_ahead
      >>> points = look_ahead(jnp.zeros(1), jnp.array([[2.0], [-1.0]]), jnp.array([11]), 200, learning_rate=1.0)
      >>> [round(float(x), 2) for x in points[:, 0]]
      [-1.12, 1.12]
    """
    waited = tau - 1
    step = (1 - b1) / (1 - b2) ** 0.5 * jnp.minimum(waited, jnp.sqrt(waited / (1 - b1)))
    share = 0.5 * (1 - jnp.minimum(1, 100 / t))
    return theta[None] - share * learning_rate * step[None] * jnp.sign(e)


def onebit_step(
    theta: Array,
    m: Array,
    r: Array,
    g: Array,
    t: int | Array,
    *,
    density: float = 1.0,
    learning_rate: float = 1e-3,
    b1: float = 0.9,
    momentum: float = 0.3,
    weight_decay: float = 0.0,
    clip_norm: float = 1.0,
) -> tuple[Array, Array, Array]:
    """Takes step t = 1, 2, ... of onebit, and returns the new (theta, m, r).

    The matrix is read as R rows of B entries, which H rotates. T_t are the next d B entries of every row, in turns; in step
    1 all of them. With g^n the gradient of worker n, clipped by its own norm:

        r^n   = b1 r^n + H g^n                 the residual
        s^n   = mean|r^n| sign(r^n) on T_t     one bit an entry, to its owner
        r^n   = r^n - s^n
        s     = mean_n s^n
        m     = b1^(1/d) m + s on T_t
        q     = sign(s + mu m) on T_t          one bit an entry, to everybody
        theta = theta - eta (sign(H q) + lam theta)

    Rows and columns of the matrix in which no worker has a gradient are not updated, since one bit cannot encode 0.

    Args:
      theta: the matrix, (rows, columns).
      m: (R, B), 0 at first. B is a power of two, R B the entries of the matrix.
      r: (W, R, B), 0 at first.
      g: (W, rows, columns).
      t: number of this step, from 1 on.
      density: d, 1 or a half, a quarter, ...
      momentum: mu.
      clip_norm: jnp.inf for no clipping.

    Example:
      >>> import jax.numpy as jnp
      >>> from scape_jax.plain import onebit_step
      >>> theta, m, r = jnp.ones((8, 16)), jnp.zeros((2, 64)), jnp.zeros((4, 2, 64))  # four workers
      >>> theta, m, r = onebit_step(theta, m, r, jnp.ones((4, 8, 16)), 1, learning_rate=0.25)
      >>> float(theta.min()), float(theta.max())
      (0.75, 0.75)
    """
    turns = jnp.where(t == 1, 1, round(1 / density))
    now = jnp.arange(m.shape[1]) * turns // m.shape[1] == (t - 1) % turns  # T_t, bool (B,)
    moves = (g != 0).any((0, 2))[:, None] & (g != 0).any((0, 1))[None]
    g = g * jnp.minimum(1.0, clip_norm * len(g) ** 0.5 / jnp.linalg.norm(g, axis=(1, 2), keepdims=True))

    r = b1 * r + _hadamard_transform(g.reshape(r.shape))
    sent = _quantize_to_signs(r, now)
    r = r - sent
    s = sent.mean(0)
    m = jnp.where(now[None], b1**turns * m + s, m)
    q = _quantize_to_signs(s + momentum * m, now)  # a row's scale does not change the sign below
    step = jnp.where(moves, jnp.sign(_hadamard_transform(q)).reshape(theta.shape), 0.0)
    return theta - learning_rate * (step + weight_decay * theta), m, r


def compress_step(
    e: Array, z: Array, y: Array, g: Array, *, bits: int = 2
) -> tuple[Array, Array, Array, Array]:
    """Runs one exchange of `compress`, and returns the gradient M for the optimizer and the new (e, z, y).

    With G^n the gradient of worker n, of m >= n rows and columns, and E^n its residual:

        V, U = the Q of Z and of Y                  the low-rank bases of the shorter and of the longer side
        X^n  = G^n + E^n
        A^n  = X^n V in 4 bits                      each part also corrects the quantization error of those before it
        B^n  = (X^n - A^n V^T)^T U in 4 bits
        R^n  = X^n - A^n V^T - U B^nT in `bits`     the remainder, with a scale for each row and each column
        A, B = mean_n A^n and mean_n B^n in 4 bits
        R    = mean_n R^n + (mean_n A^n - A) V^T in `bits`
        M    = A V^T + U B^T + R
        E^n  = the quantization errors              so that mean_n E^n = mean_n X^n - M
        Z    = 0.8 Z + M^T A / |M|^2                a power iteration on the replicated mean, which costs no traffic
        Y    = 0.8 Y + (M - A V^T) B / |M|^2

    The library adds these details:

    - Z and Y start from zero with a small random probe, and are updated in the first 16 steps and then in every fourth.
    - An entry's step size is the product of its row's and its column's one-byte scales, and minimizes the squared error. An
      unbiased one would raise Adam's second moment. A weak block in otherwise strong rows and columns gets their noise.
    - An owner does not quantize its own blocks, so their slot in its residual holds the error of the all-gather.
    - If the low-rank term at least doubles the norm of a row or column on every worker, its mean is 0, it stays in the
      residual, and it leaves the subspace. This keeps unused rows exactly 0, and protects weak ones when others suddenly
      grow. A row that suddenly shrinks keeps noise of its earlier size for tens of steps.
    - A gradient whose norm exceeds eight times its recent peak drops the residual, which would drown the next gradients.
    - Float32 is kept for vectors, the norm scales and biases of up to 128 stacked layers, and matrices with fewer than 256
      entries or a side below 8. Stacked layers are separate matrices, and so are the shards of a worker's devices.

    Args:
      e, g: (W, m, n), where W divides m and n. e is 0 at first.
      z, y: (n, r) and (m, s), small and random at first.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> from scape_jax.plain import compress_step
      >>> g = jax.random.normal(jax.random.key(0), (4, 64, 32))
      >>> m, e, *_ = compress_step(0 * g, jnp.eye(32, 2), jnp.eye(64, 2), g)
      >>> bool(jnp.allclose(m + e.mean(0), g.mean(0), atol=1e-5))
      True
    """

    def orthonormalize(sketch: Array) -> tuple[Array, Array]:
        norms = jnp.linalg.norm(sketch, axis=0, keepdims=True)
        unit = sketch / norms
        r = jnp.linalg.cholesky(unit.T @ unit + 1e-4 * jnp.eye(norms.size), upper=True)
        power = norms * r.diagonal()[None]
        return unit @ jnp.linalg.inv(r), jnp.sqrt(power / power.mean() + 1e-4)

    def is_owner(rows: int) -> Array:
        return jnp.repeat(jnp.eye(len(g), dtype=bool), rows // len(g), axis=1)[..., None]

    with jax.default_matmul_precision("highest"):
        (v, v_scale), (u, u_scale), x = orthonormalize(z), orthonormalize(y), g + e
        local_a = _quantize_factor(x @ v, v_scale[None])
        local_b = _quantize_factor((x - local_a @ v.T).mT @ u, u_scale[None])
        local_r = x - local_a @ v.T - u @ local_b.mT
        sent = jnp.where(is_owner(len(u)), local_r, _quantize_remainder(local_r, len(g), bits))

        # The reduce-scatter forms these means, and the all-gather sends them quantized.
        a, b = _quantize_factor(local_a.mean(0), v_scale), _quantize_factor(local_b.mean(0), u_scale)
        mean_r = sent.mean(0) + (local_a.mean(0) - a) @ v.T
        r = _quantize_remainder(mean_r, len(g), bits)
        m = a @ v.T + u @ b.T + r

        error_r = is_owner(len(u)) * (mean_r - r)[None]
        error_b = is_owner(len(v)) * (local_b.mean(0) - b)[None]
        e = local_r - sent + len(g) * (error_r + u @ error_b.mT)
        squares = jnp.sum(m**2)
        return m, e, 0.8 * z + m.T @ a / squares, 0.8 * y + (m - a @ v.T) @ b / squares


def _round_scale(scale: Array) -> Array:
    return 2 ** (jnp.round(2 * jnp.log2(scale)) / 2)  # it is sent in one byte


def _quantize_factor(x: Array, scales: Array) -> Array:
    """Rounds each row of `x / scales` to 15 levels."""
    step = _round_scale(abs(x / scales).max(-1, keepdims=True) / 6.3) * scales
    return step * jnp.clip(jnp.floor(x / (step + 1e-30) + 0.499), -7, 7)  # a row may be 0


def _quantize_remainder(x: Array, workers: int, bits: int) -> Array:
    """Rounds each owner's block of rows to 2^bits levels, whose step is a row's scale times a column's."""
    blocks, half = x.reshape(-1, x.shape[-2] // workers, x.shape[-1]), 2 ** (bits - 1)
    columns = _round_scale(jnp.sqrt(jnp.mean(blocks**2, 1, keepdims=True)))
    rows = jnp.sqrt(jnp.sum(blocks**2, 2, keepdims=True) / (jnp.sum(columns**2, 2, keepdims=True) + 1e-37))
    # The constants are the quantization steps, in units of the root mean square.
    step = _round_scale({1: 1.596, 2: 0.996, 4: 0.45}[bits] * rows) * columns
    return (step * (jnp.clip(jnp.floor(blocks / (step + 1e-30)), -half, half - 1) + 0.5)).reshape(x.shape)


def whiten_step(
    factor: Array,
    root: Array,
    c: Array,
    g: Array,
    t: int | Array,
    *,
    decay: float = 0.95,
    eps: float = 1e-3,
    every: int = 10,
) -> tuple[Array, Array, Array, Array]:
    """Takes step t = 1, 2, ... of whitening, and returns the whitened g and the new (factor, root, c).

    There is no `.mean(0)`: nothing crosses the network. With G the gradient of one worker, of n <= m rows and columns:

        U  = G / |G|
        F  = decay F + U U^T                                      how strong each direction of the shorter side is
        P  = (F + (eps mean eigenvalue + 1e-5 |F|) I)^(-1/2)      in steps 1 to 4, and then in every tenth
        X  = P U (c / mean(c) + 0.01)^(-1/2)
        c  = 0.99 c + sum_i U_ij^2                                how strong each column is
        G' = |G| X / |X|

    Args:
      factor, root: F and P, (W, n, n), 0 at first.
      c: (W, m), 0 at first.
      g: (W, n, m), none of them 0.
      t: number of this step, from 1 on.

    Example:
      >>> import jax.numpy as jnp
      >>> from scape_jax.plain import whiten_step
      >>> g = jnp.array([[[7.0, 0.0, 0.0], [0.0, 1.0, 0.0]]])  # one worker, with a strong and a weak direction
      >>> zeros = jnp.zeros((1, 2, 2))
      >>> whitened, factor, root, c = whiten_step(zeros, zeros, jnp.zeros((1, 3)), g, 1)
      >>> [round(float(x)) for x in whitened[0].diagonal()]
      [5, 5]
    """
    norm = jnp.linalg.norm(g, axis=(1, 2), keepdims=True)
    u = g / norm
    factor = decay * factor + u @ u.mT
    values, vectors = jnp.linalg.eigh(factor)
    values += eps * values.mean(1, keepdims=True) + 1e-5 * jnp.linalg.norm(values, axis=1, keepdims=True)
    root = jnp.where((t <= 4) | (t % every == 0), vectors / jnp.sqrt(values[:, None]) @ vectors.mT, root)
    x = root @ u / jnp.sqrt(jnp.where(t == 1, 1.0, c / c.mean(1, keepdims=True)) + 0.01)[:, None]
    c = 0.99 * c + (u**2).sum(1)
    return norm * x / jnp.linalg.norm(x, axis=(1, 2), keepdims=True), factor, root, c


def overlap_step(
    x: Array, state: Any, g: Array, mean: Array, update: Callable[..., Any], grad: Callable[[Array], Array]
) -> tuple[Array, Any, Array]:
    """Takes one step with overlap, and returns the new (x, state, g). The prediction is SAPipe's (Chen et al., 2022).

        y_w       = x + U(g_w, state, x)      worker w predicts the next parameters, and discards the new state
        g_w'      = gradient of worker w at y_w
        x', state = x + U(mean, state, x)     only this line waits for the exchange

    Args:
      g: the workers' last gradients, (W, *x.shape). The first ones are taken at x.
      mean: `g.mean(0)`, or what `compress_step` makes of g.
      update: U, an optax optimizer's update.
      grad: maps the workers' parameters to their gradients on the next batch.
    """
    y = jnp.stack([x + update(local, state, x)[0] for local in g])
    g = grad(jnp.where(jnp.isfinite(y), y, x))
    change, state = update(mean, state, x)
    return x + change, state, g


def _hadamard_transform(x: Array) -> Array:
    """Applies the orthonormal Hadamard transform to every row (..., B)."""
    i = jnp.arange(x.shape[-1])
    signs = 1.0 - 2.0 * (jax.lax.population_count(i[:, None] & i[None]) % 2)
    return jnp.matmul(x, signs, precision="highest") / jnp.sqrt(x.shape[-1])


def _quantize_to_signs(x: Array, now: Array) -> Array:
    """Quantizes the entries `now` of each row to their signs times their mean magnitude, and zeroes the others.

    Nearly equal gradients, which H makes one large entry, would be lost in that mean. So the first entry of T_t is sent as a
    number where it holds nine tenths of the squares.
    """
    now, first = (jnp.broadcast_to(at, x.shape) for at in (now, jnp.arange(len(now)) == jnp.argmax(now)))
    squares = jnp.where(now, x**2, 0.0)
    is_outlier = first & (squares > 0.9 * squares.sum(-1, keepdims=True))
    scale = jnp.mean(jnp.abs(x), -1, keepdims=True, where=now & ~is_outlier)
    quantized = jnp.where(is_outlier, x, jnp.where(x >= 0, scale, -scale))
    # Both floats are sent in bfloat16. Sums of so short ones are exact, so that as many q as -q give 0.
    return jnp.where(now, jax.lax.reduce_precision(quantized, exponent_bits=8, mantissa_bits=7), 0.0)
