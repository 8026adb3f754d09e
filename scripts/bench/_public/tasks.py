"""The scripts, shrunk. Each function takes the folder of sources or tokens, the exchange, and the number of steps.

Held-out losses are without dropout. Flax's mnist and Keras normalize with the statistics of the held-out images, since their
running statistics, with a momentum of 0.99, lag far behind in so short a run.
"""

import functools
import importlib
import os
import pathlib
import runpy
import sys
import types
from collections.abc import Callable
from typing import Any, NamedTuple
from unittest import mock

import jax
import numpy as np
import optax
from flax import linen, nnx
from flax.training import checkpoints  # noqa: F401  It must not take the stand-in for TensorFlow.

import scape_jax
from scape_gasloc.data.token_file import open_tokens

WORKERS, AXIS = 4, "batch"  # the axis has its name from Flax's imagenet
FLAX, HAIKU = "flax-0.12.8", "dm_haiku-0.0.17"
_UNUSED = (
    "clu flax.metrics input_pipeline tensorflow tensorflow.compat tensorflow.compat.v2 tensorflow_datasets"
)


class Task(NamedTuple):
    """start: seed -> state; step: (state, inputs, targets) -> state; loss: the same -> held-out loss."""

    start: Callable[[int], Any]
    step: Callable[..., Any]
    loss: Callable[..., Any]
    params: Callable[[Any], Any]


@functools.cache
def _import_script(folder: pathlib.Path, name: str = "train") -> Any:
    """A script as it is, with stand-ins for what loads its data and writes its logs."""
    stand_ins = {name: mock.MagicMock() for name in _UNUSED.split()}
    sys.modules.update(stand_ins)
    with mock.patch.object(sys, "path", [str(folder), *sys.path]):
        script = importlib.import_module(name)
    for name in (*stand_ins, "train", "models", "utils"):  # Flax's examples share these names
        sys.modules.pop(name, None)
    return script


def _of_flax(sources: pathlib.Path, name: str) -> tuple[Any, Any]:
    folder = sources / FLAX / "examples" / name
    return _import_script(folder), runpy.run_path(str(folder / "configs" / "default.py"))["get_config"]()


def _under_jit(tx: Any, init: Callable[[int], Any], loss: Callable[..., Any], batch_axis: int = 0) -> Task:
    """init: seed -> (params, other variables); loss: (those two, key or None to evaluate, x, y) -> (loss, variables)."""
    mesh = jax.sharding.Mesh(jax.devices()[:WORKERS], (AXIS,))
    grad_fn = scape_jax.value_and_grad(
        loss, has_aux=True, axis_name=AXIS, batch_argnums=(3, 4), batch_axis=batch_axis
    )

    def start(seed: int) -> Any:
        state = jax.device_put((*init(seed), jax.random.key(seed + 1000)), jax.NamedSharding(mesh, jax.P()))
        with jax.set_mesh(mesh):
            return *state, jax.jit(tx.init)(state[0])

    @functools.partial(jax.jit, donate_argnums=0)
    def jitted_step(state: Any, x: jax.Array, y: jax.Array) -> Any:
        params, others, key, opt_state = state
        key, now = jax.random.split(key)
        (_, others), grads = grad_fn(params, others, now, x, y)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), others, key, opt_state

    def step(state: Any, x: np.ndarray, y: np.ndarray) -> Any:
        with jax.set_mesh(mesh):
            return jitted_step(state, x.swapaxes(0, batch_axis), y.swapaxes(0, batch_axis))

    held_out = jax.jit(lambda own, *batch: loss(*own, None, *(x.swapaxes(0, batch_axis) for x in batch))[0])
    return Task(
        start, step, lambda state, x, y: held_out(jax.device_get(state[:2]), x, y), lambda state: state[0]
    )


def flax_mnist(sources: pathlib.Path, front: Any, steps: int) -> Task:
    script, config = _of_flax(sources, "mnist")
    graph = nnx.graphdef(nnx.eval_shape(lambda: script.CNN(nnx.Rngs(0))))

    def loss(params: Any, stats: Any, key: Any, x: jax.Array, y: jax.Array) -> Any:
        model = nnx.merge(graph, params, stats, copy=True)
        model.set_attributes(nnx.Dropout, deterministic=key is None)
        value, _ = script.loss_fn(
            model, {"image": x / 255, "label": y}, None if key is None else nnx.Rngs(key)
        )
        return value, nnx.state(model, nnx.BatchStat)

    init = jax.jit(
        lambda seed: nnx.state(script.CNN(nnx.Rngs(jax.random.key(seed))), nnx.Param, nnx.BatchStat)
    )
    return _under_jit(optax.chain(front, optax.sgd(config.learning_rate, config.momentum)), init, loss)


def flax_imagenet(sources: pathlib.Path, front: Any, steps: int) -> Task:
    """Runs the script's own step under pmap, in which only the statistics and the metrics keep their pmean."""
    script, config = _of_flax(sources, "imagenet")
    script.NUM_CLASSES = 10
    script.lax = types.SimpleNamespace(
        pmean=lambda x, axis_name: x if "conv_init" in x else jax.lax.pmean(x, axis_name)
    )
    model = script.create_model(model_cls=script.models.ResNet50, half_precision=False, stage_sizes=[1])
    rate = config.learning_rate * config.batch_size / 256
    schedule = script.create_learning_rate_fn(config, rate, steps / config.num_epochs)
    first = functools.partial(
        script.create_train_state, config=config, model=model, image_size=14, learning_rate_fn=schedule
    )
    tx = optax.chain(front, jax.eval_shape(first, jax.random.key(0)).tx)

    @functools.partial(jax.pmap, axis_name=AXIS)
    def start(seed: jax.Array) -> Any:
        state = first(jax.random.key(seed))
        return state.replace(tx=tx, opt_state=tx.init(state.params))

    def batch(x: np.ndarray, y: np.ndarray) -> dict[str, np.ndarray]:
        small = x.reshape(WORKERS, -1, 14, 2, 14, 2, 1).mean((3, 5)).repeat(3, -1)
        return {"image": (small - 33) / 79, "label": y.reshape(WORKERS, -1)}  # MNIST's mean and deviation

    step = jax.pmap(functools.partial(script.train_step, learning_rate_fn=schedule), AXIS)
    evaluate = jax.pmap(script.eval_step, AXIS)
    return Task(
        lambda seed: start(np.full(WORKERS, seed)),
        lambda state, x, y: step(state, batch(x, y))[0],
        lambda state, x, y: np.mean(jax.device_get(evaluate(state, batch(x, y))["loss"])),
        lambda state: jax.tree.map(lambda x: x[0], jax.device_get(state.params)),
    )


def flax_lm1b(sources: pathlib.Path, front: Any, steps: int) -> Task:
    script, config = _of_flax(sources, "lm1b")
    sizes = {"emb_dim": 64, "qkv_dim": 64, "mlp_dim": 256, "num_heads": 2, "num_layers": 2}
    shape = script.models.TransformerConfig(128, 128, dtype=jax.numpy.bfloat16, **sizes)
    model, plain = (script.models.TransformerLM(shape.replace(deterministic=x)) for x in (False, True))

    def loss(params: Any, _: None, key: Any, x: jax.Array, y: jax.Array) -> Any:
        logits = plain.apply(params, x) if key is None else model.apply(params, x, rngs={"dropout": key})
        total, count = script.compute_weighted_cross_entropy(logits, x, (x > 0).astype(np.float32))
        return total / count, None

    schedule = script.create_learning_rate_schedule(config.learning_rate, warmup_steps=steps // 3)
    tx = optax.adamw(schedule, b1=0.9, b2=0.98, eps=1e-9, weight_decay=config.weight_decay)
    init = jax.jit(lambda seed: (linen.unbox(plain.init(jax.random.key(seed), np.ones((1, 8)))), None))
    return _under_jit(optax.chain(front, tx), init, loss)


def haiku_transformer(sources: pathlib.Path, front: Any, steps: int) -> Task:
    script = _import_script(sources / HAIKU, "examples.transformer.train")
    script.NUM_LAYERS, script.NUM_HEADS, script.MODEL_SIZE = 2, 2, 64

    def loss(params: Any, _: None, key: Any, x: jax.Array, y: jax.Array) -> Any:
        with mock.patch.object(script, "DROPOUT_RATE", 0.0 if key is None else script.DROPOUT_RATE):
            key = jax.random.key(0) if key is None else key
            return script.loss_fn.apply(params, key, script.dataset.Batch(x, y)), None

    batch = script.dataset.Batch(*np.ones((2, 1, script.SEQUENCE_LENGTH), np.int32))
    init = jax.jit(lambda seed: (script.loss_fn.init(jax.random.key(seed), batch), None))
    return _under_jit(optax.chain(front, script.optimiser()), init, loss)


def haiku_rnn(sources: pathlib.Path, front: Any, steps: int) -> Task:
    script = _import_script(sources / HAIKU, "examples.rnn.train")
    script.flags.FLAGS.mark_as_parsed()
    script.flags.FLAGS.hidden_size = 64
    model = script.hk.without_apply_rng(script.hk.transform(script.sequence_loss))
    batch = dict.fromkeys(("input", "target"), np.ones((1, 1), np.int32))
    return _under_jit(
        optax.chain(front, script.make_optimizer()),
        jax.jit(lambda seed: (model.init(jax.random.key(seed), batch), None)),
        lambda params, _, key, x, y: (model.apply(params, {"input": x, "target": y}), None),
        batch_axis=1,
    )


def _variables(model: Any) -> list[list[np.ndarray]]:
    return [[x.numpy() for x in some] for some in (model.trainable_variables, model.non_trainable_variables)]


def keras_guide(sources: pathlib.Path, front: Any, steps: int) -> Task:
    """The network of François Chollet's "Multi-GPU distributed training with JAX", with Keras's own Adam."""
    os.environ["KERAS_BACKEND"] = "jax"
    import keras
    from keras import layers

    def network(seed: int) -> Any:
        keras.utils.set_random_seed(seed)
        stack = [keras.Input((28, 28, 1)), layers.Rescaling(1 / 255)]
        for width, window, stride, padding in ((12, 3, 1, "same"), (24, 6, 2, "valid"), (32, 6, 2, "same")):
            stack += [layers.Conv2D(width, window, stride, padding, use_bias=width == 32)]
            stack += [layers.BatchNormalization(scale=False), layers.ReLU()]
        stack += [layers.GlobalAveragePooling2D(), layers.Dense(256, "relu")]
        return keras.Sequential([*stack, layers.Dropout(0.5), layers.Dense(10)])

    def loss(params: Any, others: Any, key: Any, x: jax.Array, y: jax.Array) -> Any:
        with mock.patch.object(model.layers[-2], "rate", 0.0 if key is None else 0.5):
            logits, others = model.stateless_call(params, others, x, training=True)
        return keras.losses.SparseCategoricalCrossentropy(from_logits=True)(y, logits), others

    def update(grads: Any, state: Any, params: Any) -> Any:
        new, state = adam.stateless_apply(state, grads, params)
        return optax.tree.sub(new, params), state

    model, adam = network(0), keras.optimizers.Adam(1e-3)
    adam.build(model.trainable_variables)
    first = [x.numpy() for x in adam.variables]
    tx = optax.chain(front, optax.GradientTransformation(lambda _: first, update))
    return _under_jit(tx, lambda seed: _variables(network(seed)), loss)


def _adamw(rate: float, steps: int) -> optax.GradientTransformation:
    """Returns the usual optimizer of a GPT, for models that come without a script."""
    schedule = optax.warmup_cosine_decay_schedule(0.0, rate, steps // 5, steps, rate / 10)
    is_matrix = functools.partial(jax.tree.map, lambda x: x.ndim > 1)
    adamw = optax.adamw(schedule, b1=0.9, b2=0.95, weight_decay=0.1, mask=is_matrix)
    return optax.chain(optax.clip_by_global_norm(1.0), adamw)


def transformers_gpt2(text: pathlib.Path, front: Any, steps: int) -> Task:
    """Trains Hugging Face's GPT-2, which has one matrix for queries, keys and values, and a tied head."""
    transformers: Any = importlib.import_module("transformers")  # mypy would check against version 5
    vocab_size = open_tokens(text / "train.tokens", verify=False).vocab_size
    config = transformers.GPT2Config(vocab_size=vocab_size, n_positions=32, n_embd=96, n_layer=2, n_head=4)
    model = transformers.FlaxGPT2LMHeadModel(config, _do_init=False)

    def loss(params: Any, _: None, key: Any, x: jax.Array, y: jax.Array) -> Any:
        return optax.softmax_cross_entropy_with_integer_labels(model(x, params=params).logits, y).mean(), None

    init = jax.jit(lambda seed: (model.init_weights(jax.random.key(seed), (1, 1)), None))
    return _under_jit(optax.chain(front, _adamw(0.004, steps)), init, loss)


def keras_hub_mixtral(text: pathlib.Path, front: Any, steps: int) -> Task:
    """Trains KerasHub's Mixtral, which routes to two of eight stacked experts. Each worker balances its own tokens."""
    os.environ["KERAS_BACKEND"] = "jax"
    import keras
    from keras_hub.models import MixtralBackbone, MixtralCausalLM

    vocab_size = open_tokens(text / "train.tokens", verify=False).vocab_size
    sizes = {"hidden_dim": 64, "intermediate_dim": 48, "num_query_heads": 4, "num_key_value_heads": 4}

    def network(seed: int) -> Any:
        keras.utils.set_random_seed(seed)
        return MixtralCausalLM(MixtralBackbone(vocab_size, num_layers=2, num_experts=8, top_k=2, **sizes))

    def loss(params: Any, others: Any, key: Any, x: jax.Array, y: jax.Array) -> Any:
        inputs = {"token_ids": x, "padding_mask": np.ones(x.shape, np.int32)}
        logits, others, balancing = model.stateless_call(
            params, others, inputs, training=key is not None, return_losses=True
        )
        return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean() + sum(balancing), others

    model = network(0)
    return _under_jit(optax.chain(front, _adamw(0.006, steps)), lambda seed: _variables(network(seed)), loss)
