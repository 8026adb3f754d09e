"""Implements a transformer decoder's operations, by C kernels for float32 on CPUs with AVX2 and else in plain JAX."""

import functools
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from pallas_kernels._cpu_dispatch import run, run_with_gradient, with_gradient
from pallas_kernels._native import Library
from pallas_kernels.decoder import reference

LIBRARY = Library(Path(__file__).with_name("native.c"), ("-O2", "-ffp-contract=fast"), needs_avx2=True)
_STRIP = 64  # rows, as in native.c


def has_kernels_for(*arrays: Array) -> bool:
    """Returns whether the functions here use their kernels for these floating-point arguments."""
    return all(x.dtype == jnp.float32 and 0 not in x.shape for x in arrays) and LIBRARY.takes(*arrays)


def attention(
    q: Array, k: Array, v: Array, documents_BxL: Array | None = None, *, window: int | None = None
) -> Array:
    """Computes causal attention within documents. The kernels never store the scores, and skip their masked half."""
    (batch, length, heads, size), plain = q.shape, functools.partial(reference.attention, window=window)
    documents = jnp.broadcast_to(0 if documents_BxL is None else documents_BxL, (batch, length))
    documents = documents.astype(jnp.int32)
    is_supported = has_kernels_for(q, k, v) and k.shape == v.shape == (batch, length, k.shape[2], size)
    if not is_supported or heads % k.shape[2]:
        return plain(q, k, v, documents)
    span = np.int32(min(window or length, length))
    forward, back = LIBRARY.kernel("attention", q), LIBRARY.kernel("attention_back", (q, k, v))
    return run_with_gradient(
        lambda *x: forward(*x, span), lambda *x: back(*x, span), plain, q, k, v, documents
    )


def cross_entropy(logits: Array, targets: Array) -> Array:
    """Computes the softmax cross-entropy. The kernels read the logits twice, and overwrite them with their gradient."""
    if not has_kernels_for(logits) or targets.shape != logits.shape[:-1] or targets.dtype != jnp.int32:
        return reference.cross_entropy(logits, targets)
    rows = _flatten_to_rows(logits)
    forward = LIBRARY.kernel("cross_entropy", _float32_struct(len(rows)))
    back = LIBRARY.kernel("cross_entropy_back", rows, {0: 0})
    losses = run_with_gradient(forward, back, reference.cross_entropy, rows, targets.reshape(-1), after=True)
    return losses.reshape(targets.shape)


def gelu(x: Array) -> Array:
    """Applies GELU in its tanh approximation."""
    return _apply_activation("gelu", x)


def swiglu(gate: Array, up: Array) -> Array:
    """Computes silu(gate) * up."""
    return _apply_activation("swiglu", gate, up)


def _apply_activation(name: str, *args: Array) -> Array:
    plain = getattr(reference, name)
    if not has_kernels_for(*args) or args[0].shape != args[-1].shape:
        return plain(*args)
    rows = tuple(map(_flatten_to_rows, args))
    kernels = LIBRARY.kernel(name, rows[0]), LIBRARY.kernel(f"{name}_back", rows, {len(rows): 0})
    return run_with_gradient(*kernels, plain, *rows).reshape(args[0].shape)


def norm(x: Array, *weights: Array, eps: float) -> Array:
    """Applies RMSNorm if `weights` is a scale, or LayerNorm if it is a scale and a bias."""
    plain = functools.partial(reference.norm, eps=eps)
    if not has_kernels_for(x, *weights) or any(w.shape != x.shape[-1:] for w in weights):
        return plain(x, *weights)

    def kernel(x: Array, *weights: Array) -> Array:
        return LIBRARY.kernel("norm", x)(x, np.float32(eps), *weights)

    def back(x: Array, *others: Array) -> list[Array]:
        partial_sums = _float32_struct(-(-len(x) // _STRIP), 2, x.shape[1])
        dx, parts = LIBRARY.kernel("norm_back", (x, partial_sums))(x, np.float32(eps), *others)
        return [dx, *parts.sum(0)][: len(others)]

    return run_with_gradient(kernel, back, plain, _flatten_to_rows(x), *weights).reshape(x.shape)


def rotate(x: Array, cos: Array, sin: Array) -> Array:
    """Applies rotary position embeddings. The kernel takes angles of shape (B or 1, L, 1, E/2)."""
    (batch, length, _, size), plain = x.shape, reference.rotate
    shapes = [(n, length, 1, size / 2) for n in (1, batch)]
    if not (has_kernels_for(x, cos, sin) and cos.shape == sin.shape in shapes):
        return plain(x, cos, sin)
    forward = functools.partial(run, LIBRARY.kernel("rotate", x), plain)

    def back(x: Array, cos: Array, sin: Array, dy: Array) -> tuple[Array, ...]:
        return forward(dy, cos, -sin), *jax.vjp(functools.partial(plain, x), cos, sin)[1](dy)

    return with_gradient(forward, back, plain, x, cos, sin)


def product(x_NxD: Array, weights: Array, *, transposed: bool = False) -> Array:
    """Computes x @ weights or x @ weights.T, with a transpose kernel that speeds up the weights' gradient."""

    def plain(x: Array, w: Array) -> Array:
        return x @ (w.T if transposed else w)

    def back(x: Array, w: Array, dy: Array) -> tuple[Array, Array]:
        return (dy @ w, _transposed_matmul(dy, x)) if transposed else (dy @ w.T, _transposed_matmul(x, dy))

    if not has_kernels_for(x_NxD, weights):
        return plain(x_NxD, weights)
    return with_gradient(plain, back, plain, x_NxD, weights)


def _transposed_matmul(a: Array, b: Array) -> Array:
    """Computes a.T @ b by transposing the smaller side first, since XLA's fast matmul needs an untransposed left operand."""
    if a.size <= b.size + a.shape[1] * b.shape[1]:
        return _transpose(a) @ b
    return _transpose(_transpose(b) @ a)


def _transpose(x: Array) -> Array:
    return run(LIBRARY.kernel("transpose", _float32_struct(*x.shape[::-1])), jnp.transpose, x)


def _flatten_to_rows(x: Array) -> Array:
    return x.reshape(-1, x.shape[-1])


def _float32_struct(*shape: int) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(shape, jnp.float32)
