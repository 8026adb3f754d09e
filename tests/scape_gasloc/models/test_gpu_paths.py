"""What the models do for a GPU's sake leaves their results as they are: widened heads, chunks and a padded vocabulary."""

import dataclasses
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax._src.cudnn import fused_attention_stablehlo as cudnn

from scape_gasloc import models
from scape_gasloc.models._attention import separate_documents
from tests.helpers import assert_close, long
from tests.scape_gasloc.models.random_models import of_family, random_params, random_tokens

TINY = dataclasses.replace(models.preset("tiny"), n_layers=1)


@pytest.mark.parametrize(("length", "size"), [(1, 8), (256, 16), (600, 24)])
def test_widened_heads_add_nothing_within_a_document_and_hide_all_earlier_ones(length, size):
    rng = np.random.default_rng(0)
    documents = np.stack([np.arange(length), 7 + 1000 * np.cumsum(rng.random(length) < 0.1)]).astype(np.int32)
    zeros = jnp.zeros((2, length, 1, 8), jnp.bfloat16)
    q, k, v = (np.float64(x[:, :, 0]) for x in jax.jit(separate_documents)(zeros, zeros, zeros, documents))
    assert q.shape[-1] == size and not v.any()
    later = documents[:, :, None] - documents[:, None, :]
    assert not (np.abs(q) @ np.abs(k).mT)[later == 0].any()
    assert ((q @ k.mT)[later > 0] < -1e6).all()


@pytest.mark.parametrize(
    ("head_dim", "length", "has_documents", "window", "size"),
    [
        (16, 27, False, "8", 16),
        (16, 8, False, "None", 16),
        (16, 28, True, "8", 24),
        (128, 27, True, "None", 128),
    ],
)
def test_cudnn_gets_a_mask_only_for_the_widest_heads(
    head_dim, length, has_documents, window, size, monkeypatch
):
    """Beside a mask it gets no window, since the mask holds that."""
    monkeypatch.setattr(cudnn, "check_cudnn_version", lambda: 90700)
    monkeypatch.setattr(cudnn, "check_compute_capability", lambda least: True)
    monkeypatch.setattr(cudnn, "is_cuda_compute_capability_equal", lambda one: one == "9.0")
    config = of_family("qwen3", head_dim=head_dim, sliding_window=8, dtype="bfloat16", attention="cudnn")
    batch = {"tokens": np.zeros((2, length + 1), np.int32)}
    if has_documents:
        batch["documents"] = np.zeros((2, length), np.int32)
    with jax.numpy_rank_promotion("allow"):
        traced = str(jax.make_jaxpr(jax.grad(models.loss_fn(config)))(models.abstract_params(config), batch))
    length += length % 2
    assert "dot_product_attention_bwd" in traced and f"bf16[2,{length},{config.n_heads},{size}]" in traced
    assert set(re.findall(r"sliding_window_length=(\w+)", traced)) == {window}
    assert (f"{length},{length}]" in traced) == (head_dim == 128)


DERIVATIVES = {
    "gradient": lambda f, x: jax.value_and_grad(f)(x),
    "forward mode": lambda f, x: jax.jvp(f, (x,), (x,)),
    "forward over reverse": lambda f, x: jax.jvp(jax.grad(f), (x,), (x,)),
    "gradient of a vmap": lambda f, x: jax.grad(
        lambda x: jax.vmap(f)(jax.tree.map(lambda y: y[None], x)).sum()
    )(x),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", DERIVATIVES)
def test_chunks_have_the_derivatives_of_the_whole_loss(name):
    """Also by the targets' weights, and with a tied head and a last chunk that is short."""
    whole = dataclasses.replace(TINY, tied_head=True)
    tokens, weight = random_tokens(whole, 2, 14), np.random.default_rng(0).random((2, 13), np.float32)

    def derivative(config):
        loss = lambda x: models.loss_fn(config)(x[0], {"tokens": tokens, "weight": x[1]})  # noqa: E731
        return jax.jit(lambda x: DERIVATIVES[name](loss, x))((random_params(whole), weight))

    assert_close(derivative(dataclasses.replace(whole, loss_chunk=5)), derivative(whole), "model")


@pytest.mark.parametrize("chunk", [4, pytest.param(None, marks=long)])
def test_the_padded_vocabulary_takes_no_probability(chunk):
    """All logits of this model are 0, as are those of the three columns that are added to its 61."""
    config = dataclasses.replace(TINY, dtype="bfloat16", loss_chunk=chunk)
    params, batch = random_params(config), {"tokens": random_tokens(config, 1, 9)}
    params = params | {"head": jax.tree.map(np.zeros_like, params["head"])}
    lowered = jax.jit(jax.value_and_grad(models.loss_fn(config))).lower(params, batch)
    loss, grads = lowered.compile()(params, batch)
    assert "32x64xbf16" in lowered.as_text() and float(loss) == pytest.approx(np.log(61), rel=1e-6)
    head = np.asarray(grads["head"]["kernel"])
    assert head.shape == (32, 61) and np.abs(head.sum(1)).max() < 0.02 * np.abs(head).max()


@pytest.mark.parametrize(
    ("name", "change", "unrolled"),
    [("llama500m", {}, 16), ("llama1p8b", {}, 1), ("llama1p8b", {"remat": False}, 24), ("tiny", {}, 1)],
)
def test_layers_are_unrolled_where_that_pays(name, change, unrolled):
    assert dataclasses.replace(models.preset(name), **change).layers_unrolled == unrolled
