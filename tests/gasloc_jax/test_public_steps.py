"""`with_gossip` around the unchanged steps of public scripts, against an independent loop.

    PUBLIC_SOURCES=data/public python -m pytest -s tests/gasloc_jax/test_public_steps.py

It needs the environment and the sources that scripts/bench/public_scripts.py describes. Transformers ships no training step,
so that of GPT-2 is ours, as are those of its LoRA fine-tune and of the GAN.
"""

import dataclasses
import functools
import os
import re
import types
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState

from scripts.bench._public import tasks
from scripts.bench.public_scripts import examples
from tests.gasloc_jax.independent_loop import Script, arrays_of, by_gossip, compare, in_place
from tests.helpers import assert_close

SOURCES = Path(os.environ.get("PUBLIC_SOURCES", "")).absolute()
pytestmark = [
    pytest.mark.weekly,
    pytest.mark.skipif(
        not (SOURCES / tasks.FLAX).is_dir(), reason="PUBLIC_SOURCES names no folder of public scripts"
    ),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning"),
]


@pytest.fixture(autouse=True)
def as_a_user_has_it(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    with jax.numpy_rank_promotion("allow"):
        yield


def rows(i, length=0):
    """Returns inputs and targets: images of MNIST, or text of this length."""
    return [x[16 * i : 16 * i + 16] for x in examples(length)[0]]


def images(i, channels=1):
    x, y = rows(i)
    return ({"image": x.repeat(channels, -1) / 255, "label": y},)


def check(script):
    """Compares by norms, since Adam amplifies the rounding errors of single gradients that should be zero."""
    (found, wanted), start = compare(script), arrays_of(script.state)
    for is_trained in (True, False):
        names = [
            k
            for k, x in wanted.items()
            if x.dtype.kind == "f" and bool(re.match(script.trained, k)) == is_trained
        ]
        error, moved = (
            np.sqrt(sum(np.square(x[k] - wanted[k]).sum() for k in names)) for x in (found, start)
        )
        print(
            f"{len(names)} {'exchanged' if is_trained else 'local'} arrays differ by {error / moved:.0e} of their change"
        )
        assert_close(np.float32(1 + error / moved), np.float32(1), "bf16")


def test_flax_mnist():
    module, config = tasks._of_flax(SOURCES, "mnist")
    model = module.CNN(nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.sgd(config.learning_rate, config.momentum), wrt=nnx.Param)
    metrics = nnx.MultiMetric(accuracy=nnx.metrics.Accuracy(), loss=nnx.metrics.Average("loss"))
    script = Script(
        module.train_step, (model, optimizer, metrics), images, r"0/.*(kernel|bias|scale)", in_place
    )
    with pytest.raises(TypeError, match="Move that argument before the batch"):
        by_gossip(dataclasses.replace(script, batch=lambda i: (*images(i), nnx.Rngs(0))))
    script.step = lambda model, optimizer, metrics, rngs, batch: module.train_step(
        model, optimizer, metrics, batch, rngs
    )
    script.state += (nnx.Rngs(0),)
    check(script)


def test_flax_imagenet():
    module, config = tasks._of_flax(SOURCES, "imagenet")
    module.NUM_CLASSES, schedule = 10, optax.cosine_decay_schedule(0.01, 10)
    model = module.create_model(
        model_cls=module.models.ResNet18, half_precision=False, stage_sizes=[1], num_filters=8
    )
    state = module.create_train_state(jax.random.key(0), config, model, 28, schedule)
    step = functools.partial(module.train_step, learning_rate_fn=schedule)
    script = Script(step, (state,), functools.partial(images, channels=3), "0/params")
    with pytest.raises(
        ValueError, match=re.escape("jax.vmap(step, None, None, axis_name='batch', axis_size=1)")
    ):
        by_gossip(script)
    check(
        dataclasses.replace(script, step=jax.jit(jax.vmap(step, None, None, axis_name="batch", axis_size=1)))
    )


def test_flax_lm1b():
    module, config = tasks._of_flax(SOURCES, "lm1b")
    shape = module.models.TransformerConfig(
        128, 128, emb_dim=32, qkv_dim=32, mlp_dim=64, num_heads=2, num_layers=1
    )
    model = module.models.TransformerLM(shape.replace(deterministic=True))
    params = linen.unbox(jax.jit(model.init)(jax.random.key(0), np.ones((1, 8))))["params"]
    schedule = module.create_learning_rate_schedule(config.learning_rate, warmup_steps=2)
    tx = optax.adamw(schedule, b1=0.9, b2=0.98, eps=1e-9, weight_decay=config.weight_decay)
    state = TrainState.create(apply_fn=model.apply, params=params, tx=tx)
    step = jax.jit(module.train_step, static_argnums=(2, 3), donate_argnums=0)
    batch = lambda i: ({"inputs": rows(i, 32)[0]}, shape, schedule, 0.0, jax.random.PRNGKey(1))  # noqa: E731
    with pytest.raises(ValueError, match=r"functools\.partial"):
        by_gossip(Script(step, (state,), batch, "0/params"))
    bound = functools.partial(step, config=shape, learning_rate_fn=schedule)
    check(
        Script(lambda s, x, key: bound(s, x, dropout_rng=key), (state,), lambda i: batch(i)[::4], "0/params")
    )


def test_haiku_transformer():
    module = tasks._import_script(SOURCES / tasks.HAIKU, "examples.transformer.train")
    module.NUM_LAYERS, module.NUM_HEADS, module.MODEL_SIZE = 1, 2, 32
    batch = lambda i: (module.dataset.Batch(*rows(i, 32)),)  # noqa: E731
    check(Script(module.update, (module.init(jax.random.PRNGKey(0), *batch(0)),), batch, "0/params"))


def test_haiku_rnn():
    module = tasks._import_script(SOURCES / tasks.HAIKU, "examples.rnn.train")
    module.flags.FLAGS.mark_as_parsed()
    module.flags.FLAGS.hidden_size = 16
    batch = lambda i: ({"input": rows(i, 32)[0].T, "target": rows(i, 32)[1].T},)  # noqa: E731
    params = jax.jit(module.hk.transform(module.sequence_loss).init)(jax.random.key(0), *batch(0))
    state = module.TrainingState(params, module.make_optimizer().init(params))
    check(Script(module.update, (state,), batch, "0/params", lambda result, _: (result,), batch_axis=1))


def check_keras(task, batch):
    """Takes the network of a task, and the step that `model.fit` runs."""
    import keras

    with (
        mock.patch.object(tasks, "_under_jit", lambda tx, init, loss: init(0)),
        mock.patch.object(tasks, "_variables", lambda x: x),
    ):
        model = task(SOURCES, optax.identity(), 10)
    model.compile(
        keras.optimizers.Adam(1e-3, epsilon=1e-5),
        keras.losses.SparseCategoricalCrossentropy(from_logits=True),
    )
    model._symbolic_build(data_batch=batch(0)[0])
    parts = (
        model.trainable_variables,
        model.non_trainable_variables,
        model.optimizer.variables,
        model.metrics_variables,
    )
    state = tuple([x.value for x in part] for part in parts)
    check(Script(jax.jit(model.train_step), (state,), batch, "0/0/", lambda result, _: result[1:]))


def test_keras_guide():
    check_keras(tasks.keras_guide, lambda i: (tuple(rows(i)),))


def test_keras_hub_mixtral(monkeypatch):
    def batch(i):
        x, y = rows(i, 32)
        return (({"token_ids": x, "padding_mask": np.ones_like(x)}, y),)

    monkeypatch.setattr(tasks, "open_tokens", lambda *_, **__: types.SimpleNamespace(vocab_size=128))
    check_keras(tasks.keras_hub_mixtral, batch)


def next_token_loss(model, params, x, y, **options):
    return optax.softmax_cross_entropy_with_integer_labels(
        model(x, params=params, **options).logits, y
    ).mean()


def test_transformers_gpt2():
    import transformers

    config = transformers.GPT2Config(vocab_size=128, n_positions=32, n_embd=32, n_layer=1, n_head=2)
    model = transformers.FlaxGPT2LMHeadModel(config, _do_init=False)

    @jax.jit
    def step(state, key, x, y):
        key, now = jax.random.split(key)
        grads = jax.grad(next_token_loss, 1)(model, state.params, x, y, dropout_rng=now, train=True)
        return state.apply_gradients(grads=grads), key

    params = jax.jit(model.init_weights, static_argnums=1)(jax.random.key(0), (1, 1))
    state = TrainState.create(apply_fn=None, params=params, tx=tasks._adamw(0.004, 10))
    check(Script(step, (state, jax.random.PRNGKey(1)), lambda i: rows(i, 32), "0/params"))


def test_a_lora_fine_tune_of_distilgpt2():
    import transformers

    name = "distilbert/distilgpt2"
    model, tokenizer = (
        transformers.FlaxGPT2LMHeadModel.from_pretrained(name, n_layer=2),
        transformers.AutoTokenizer.from_pretrained(name),
    )
    text = examples(256)[0][0][:48].astype(np.uint8)
    tokens = np.array([tokenizer(x.tobytes().decode())["input_ids"][:9] for x in text]).reshape(-1, 4, 9)
    rng, tx = np.random.default_rng(0), optax.adamw(1e-3)
    lora = {i: {"a": rng.standard_normal((4, 768), "f") / 28, "b": np.zeros((2304, 4), "f")} for i in "01"}

    @jax.jit
    def step(base, lora, opt_state, x):
        def loss_fn(lora):
            params = jax.tree.map(lambda x: x, base)
            for i, pair in lora.items():
                params["transformer"]["h"][i]["attn"]["c_attn"]["kernel"] += pair["b"] @ pair["a"]
            return next_token_loss(model, params, x[:, :-1], x[:, 1:])

        loss, grads = jax.value_and_grad(loss_fn)(lora)
        updates, opt_state = tx.update(grads, opt_state, lora)
        return optax.apply_updates(lora, updates), opt_state, loss

    state = model.params, lora, tx.init(lora)
    check(Script(step, state, lambda i: (tokens[i],), "1/", lambda result, state: (state[0], *result[:2])))


def test_a_gan():
    rngs = nnx.Rngs(0)

    def network(inputs, outputs):
        first = nnx.Linear(inputs, 32, use_bias=False, rngs=rngs)
        return nnx.Sequential(
            first, nnx.BatchNorm(32, rngs=rngs), nnx.leaky_relu, nnx.Linear(32, outputs, rngs=rngs)
        )

    @nnx.jit
    def step(generator, critic, of_generator, of_critic, rngs, batch):
        real = batch["image"].reshape(-1, 784)
        noise = rngs.normal((len(real), 8))
        fake = nnx.sigmoid(generator(noise))
        of_critic.update(
            critic, nnx.grad(lambda d: jnp.mean(nnx.softplus(d(fake)) + nnx.softplus(-d(real))))(critic)
        )
        loss, grads = nnx.value_and_grad(lambda g, d: nnx.softplus(-d(nnx.sigmoid(g(noise)))).mean())(
            generator, critic
        )
        of_generator.update(generator, grads)
        return loss

    models = network(8, 784), network(784, 1)
    optimizers = (nnx.Optimizer(x, optax.adam(2e-4, b1=0.5), wrt=nnx.Param) for x in models)
    check(Script(step, (*models, *optimizers, rngs), images, r"[01]/.*(kernel|bias|scale)", in_place))
