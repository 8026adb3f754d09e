"""Exposes the nnx decoders as pure functions of a parameter pytree, which is all that optimizers and checkpoints see."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from jax import Array
from jax.extend.core import get_opaque_trace_state

from _scape_common.arrays.trees import named_leaves, path_name
from _scape_common.messages import list_names
from scape_gasloc.models._config import Config
from scape_gasloc.models._decoder import Decoder, build
from scape_gasloc.models._loss import loss_sums
from scape_gasloc.models._partitioning import Partitioning
from scape_gasloc.models._targets import batch_weight
from scape_gasloc.models._token_checks import batch_on_host, check_is_batch

Params = dict[str, Any]
Batch = dict[str, Array]


def params_of(model: Decoder) -> Params:
    """Returns a module's parameters as nested dicts of arrays."""
    return nnx.to_pure_dict(nnx.state(model, nnx.Param))


@functools.lru_cache(maxsize=64)
def _graphdef_and_shapes(config: Config) -> tuple[Any, Params]:
    graphdef, state = nnx.split(nnx.eval_shape(lambda: build(config)))
    # Without shardings, which would tie the cached shapes to the mesh of the first caller.
    return graphdef, jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), nnx.to_pure_dict(state))


def abstract_params(config: Config) -> Params:
    """Returns the shapes and dtypes of `init_params` without allocating."""
    return jax.tree.map(lambda leaf: leaf, _graphdef_and_shapes(config)[1])


def param_specs(config: Config, division: Partitioning) -> Any:
    """Returns the PartitionSpecs of a decoder's parameters, for `scape_jax.make_train_step(..., param_specs=...)`.

    Args:
      division: how the decoder is sharded over the devices of a worker.

    Raises:
      ValueError: heads, width or feed-forward units do not divide, or two axes of an array go to one of the mesh.

    Example:
      >>> from scape_gasloc import models
      >>> division = models.Partitioning((("fsdp", 2), ("tensor", 2)))
      >>> tuple(models.param_specs(models.preset("demo"), division)["layers"]["mlp"]["up"]["kernel"])
      (None, 'fsdp', 'tensor')
    """
    tensor = dict(division.sizes).get(division.heads or "", 1)
    if config.kv_heads % tensor or config.n_heads % tensor:
        raise ValueError(
            f"{config.n_heads} heads and {config.kv_heads} key/value heads cannot be sharded over the {tensor} devices "
            f"along {division.heads!r}. Put fewer devices on that axis, and more along {division.width!r}."
        )
    return jax.tree.map_with_path(lambda p, x: division.spec(path_name(p), x.shape), abstract_params(config))


def num_params(config: Config) -> int:
    """Counts the parameters. A tied head adds none."""
    return sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(abstract_params(config)))


@functools.lru_cache(maxsize=64)
def _jit_init(config: Config, sharding: Any, is_quick: bool = False) -> Callable[[int], Params]:
    return jax.jit(
        lambda seed: params_of(build(config, nnx.Rngs(jax.random.key(seed)))),
        out_shardings=sharding,
        compiler_options={"xla_backend_optimization_level": 1} if is_quick else None,
    )


def _is_outside_trace() -> bool:
    here = get_opaque_trace_state()
    with jax.core.eval_context():
        return here == get_opaque_trace_state()


def init_params(config: Config, seed: int = 0, sharding: Any = None) -> Params:
    """Initializes the parameters as nested dicts of float32 arrays, equal to `params_of(build(config, seed))`.

    sharding: one for all arrays, or a tree of them. Each device makes its shard, without communication. None: all on one
      device.
    """
    # It runs once, so less optimisation pays: the same numbers in a third of the time. Only an outermost jit takes options.
    is_quick = jax.default_backend() == "cpu" and _is_outside_trace()
    if isinstance(sharding, dict):  # not hashable, so never cached
        return _jit_init.__wrapped__(config, sharding, is_quick)(seed)
    return _jit_init(config, sharding, is_quick)(seed)


def _shapes_by_path(tree: Params) -> dict[str, tuple[int, ...]]:
    return {name: tuple(x.shape) for name, x in named_leaves(tree)}


def merge(config: Config, params: Params) -> Decoder:
    """Builds the decoder module that holds `params`."""
    graphdef, abstract = _graphdef_and_shapes(config)
    shapes, expected = _shapes_by_path(params), _shapes_by_path(abstract)
    if shapes != expected:
        problems = [f"missing {path} {expected[path]}" for path in expected if path not in shapes]
        problems += [f"unexpected {path} {shapes[path]}" for path in shapes if path not in expected]
        wrong = [path for path in expected if path in shapes and shapes[path] != expected[path]]
        problems += [f"{path} has shape {shapes[path]}, not {expected[path]}" for path in wrong]
        raise ValueError(
            f"params do not fit the {config.family} config: {list_names(problems, 4, '; ')}. Use the config that the "
            "parameters were made for."
        )
    return nnx.merge(graphdef, params)


def apply(config: Config, params: Params, tokens: Array) -> Array:
    """Computes float32 logits (B, L, V) for tokens (B, L)."""
    return merge(config, params)(tokens)


@functools.lru_cache(maxsize=64)
def loss_fn(config: Config, division: Partitioning | None = None) -> Callable[[Params, Batch], Array]:
    """Returns the function ``(params, batch) -> mean cross-entropy in nats``.

    ``batch["tokens"]`` is (B, L + 1); ``batch["weight"]``, if there, has shape (B,) or (B, L) and makes
    the mean a weighted one (0 when all weights are 0); ``batch["documents"]``, if there, has shape (B, L) and separates
    documents that share a row (see Decoder.features). Equal configs give the same function object, so jit compiles it once.

    The target -100 has weight 0. Any other id outside the vocabulary makes the loss and its gradient NaN, and so does a
    target with a weight that follows one. Training steps and rounds use attributes of the function: ``batch_weight``
    gives the total weight of a batch, by which workers and micro-batches are averaged, ``batch_on_host`` checks
    batches in host memory, where such ids are an error, and ``compute_dtype`` names what overlap may hold in bfloat16.

    A batch on GPUs or spread over processes needs ``tokens[:, 1:] != -100`` as its weight. Transformers' ``input_ids``
    and ``labels`` become ``{"tokens": input_ids, "weight": labels[:, 1:] != -100}``.

    division: how the parameters are sharded (see `param_specs`). A mesh with its axes must be set, as inside shard_map.
    """
    sums = loss_sums_fn(config, division)

    def loss(params: Params, batch: Batch) -> Array:
        total, weight = sums(params, batch)
        return jnp.where(weight > 0, total / jnp.where(weight > 0, weight, 1.0), 0.0)

    def compute_dtype(path: str) -> str | None:
        # Gradients that are summed over tokens, chunks or devices need float32.
        is_cast_once = path.startswith("layers/") and path.endswith("/kernel") and division is None
        return config.dtype if is_cast_once else None

    loss.compute_dtype = compute_dtype  # type: ignore[attr-defined]
    loss.batch_weight = batch_weight  # type: ignore[attr-defined]
    loss.batch_on_host = functools.partial(batch_on_host, config.vocab_size)  # type: ignore[attr-defined]
    return loss


@functools.lru_cache(maxsize=64)
def loss_sums_fn(
    config: Config, division: Partitioning | None = None
) -> Callable[[Params, Batch], tuple[Array, Array]]:
    """Returns the function ``(params, batch) -> (sum of weighted losses, sum of weights)``, to accumulate over batches."""

    def sums(params: Params, batch: Batch) -> tuple[Array, Array]:
        check_is_batch(batch)
        if division is not None:
            # Not the layers: the scan gathers them one by one.
            rest = {name: tree for name, tree in params.items() if name != "layers"}
            params = {"layers": params["layers"]} | division.gathered(rest)
            batch = {name: division.rows(x) for name, x in batch.items()}
        model = merge(config, params)
        model.division = division
        return loss_sums(model, batch["tokens"], batch.get("weight"), batch.get("documents"))

    return sums
