"""The CPU kernels of a decoder against their plain forms in float64, and under JAX's transformations."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from pallas_kernels import decoder
from pallas_kernels.decoder import reference
from tests.helpers import assert_bit_equal, assert_close, marked_long

WORKERS, RNG = 2, np.random.default_rng(0)


@pytest.fixture(autouse=True)
def _needs_kernels():
    if not decoder.LIBRARY.is_available():
        pytest.skip("there is no C compiler, or no AVX2")


def normal(*shape):
    return RNG.standard_normal((WORKERS, *shape), np.float32)


def heads(batch, length, queries, keys, size):
    documents = np.cumsum(RNG.random((WORKERS, batch, length)) < 0.03, -1, np.int32)
    return *(normal(batch, length, n, size) for n in (queries, keys, keys)), documents


def forms(name, **options):
    return [functools.partial(getattr(module, name), **options) for module in (decoder, reference)]


# Sizes that are no multiples of a vector, a tile, a panel or a strip, and some that are enough for several threads.
CASES = {
    "attention": (*forms("attention"), heads(2, 133, 4, 2, 40)),
    "attention, odd heads": (*forms("attention"), heads(1, 17, 3, 1, 5)),
    "attention, one token": (*forms("attention"), heads(3, 1, 2, 2, 16)),
    **{
        f"attention, window of {window}": (*forms("attention", window=window), heads(2, 70, 4, 2, 24))
        for window in (1, 5, 16, 37, 100)
    },
    "loss": (
        *forms("cross_entropy"),
        (30 * normal(3, 200, 257), RNG.integers(-3, 260, (WORKERS, 3, 200), np.int32)),
    ),
    "loss, few tokens": (*forms("cross_entropy"), (normal(5, 3) + 1e3, np.ones((WORKERS, 5), np.int32))),
    "gelu": (*forms("gelu"), (normal(9, 67) ** 5,)),
    "swiglu": (*forms("swiglu"), (normal(9, 67) ** 5, normal(9, 67))),
    "RMSNorm": (*forms("norm", eps=0.1), (normal(2, 70, 37), normal(37))),
    "LayerNorm": (*forms("norm", eps=1e-5), (normal(2, 70, 37) + 3, normal(37), normal(37))),
    "rotate": (*forms("rotate"), (normal(3, 5, 2, 22), normal(1, 5, 1, 11), normal(1, 5, 1, 11))),
    "rotate, own positions": (*forms("rotate"), (normal(3, 5, 2, 4), normal(3, 5, 1, 2), normal(3, 5, 1, 2))),
    "product": (decoder.product, jnp.matmul, (normal(141, 19), normal(19, 43))),
    "product, tied": (
        functools.partial(decoder.product, transposed=True),
        jnp.inner,
        (normal(141, 19), normal(43, 19)),
    ),
}


def with_gradients(fn):
    def both(*args):
        value, back = jax.vjp(fn, *args)
        gradients = back(np.cos(np.arange(value.size)).reshape(value.shape).astype(value.dtype))
        return value, [x for x in gradients if x.dtype == value.dtype]

    return jax.jit(jax.vmap(both))


@pytest.mark.parametrize("name", marked_long(CASES, *(name for name in CASES if "," in name)))
def test_values_and_gradients_match_float64(name):
    ours, plain, args = CASES[name]
    compiled = with_gradients(ours).lower(*args).compile()
    assert 'custom_call_target="decoder_' in compiled.as_text()
    with jax.enable_x64():
        wanted = with_gradients(plain)(*[x.astype(float) if x.dtype == np.float32 else x for x in args])
    assert_close(compiled(*args), wanted, "model", terms=4, dtype=jnp.float32)
    assert_bit_equal(compiled(*args), compiled(*args))


@pytest.mark.parametrize("name", ["attention", "loss", "gelu", "swiglu", "LayerNorm"])
@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_non_finite_value_reaches_the_gradient_of_its_worker_alone(name, bad):
    ours, _, (x, *others) = CASES[name]
    x = x.copy()
    x.flat[-1] = bad
    _, (gradient, *_) = with_gradients(ours)(x, *others)
    assert [np.isfinite(of_worker).all() for of_worker in np.asarray(gradient)] == [True, False]


def small_loss(form, x):
    y = form.attention(x, jnp.cos(jnp.arange(x.size)).reshape(x.shape), x, jnp.zeros(x.shape[:2], jnp.int32))
    return form.cross_entropy(form.gelu(y), jnp.zeros(x.shape[:3], jnp.int32)).sum()


TRANSFORMATIONS = {
    "forward mode": lambda f: jax.jit(jax.jacfwd(f)),
    "forward over reverse": lambda f: jax.jit(lambda x: jax.jvp(jax.grad(f), (x,), (x,))),
    "reverse over reverse": lambda f: jax.jit(jax.grad(lambda x: jnp.sum(jax.grad(f)(x) ** 2))),
    "gradient of a vmap": lambda f: jax.jit(
        jax.grad(lambda x: jax.vmap(jax.checkpoint(f))(x[:, None]).sum())
    ),
    "transposed backward pass": lambda f: jax.jit(
        lambda x: jax.linear_transpose(jax.vjp(f, x)[1], 1.0)((x,))
    ),
    "without jit": jax.grad,
    "exported": lambda f: lambda x: jax.export.export(jax.jit(jax.grad(f)))(x).call(x),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", TRANSFORMATIONS)
def test_kernels_work_under_jax_transformations(name):
    x = CASES["rotate, own positions"][2][0][0]
    assert_close(
        *[TRANSFORMATIONS[name](functools.partial(small_loss, form))(x) for form in (decoder, reference)],
        "model",
    )


def test_a_batch_that_xla_shards_is_not_gathered():
    split = NamedSharding(Mesh(np.array(jax.devices()[:WORKERS]), ("data",)), PartitionSpec("data"))
    gradient = jax.jit(jax.grad(functools.partial(small_loss, decoder)), in_shardings=split)
    assert "all-gather" not in gradient.lower(normal(5, 2, 4)).compile().as_text()
