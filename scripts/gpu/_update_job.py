"""Times a method's update after its warm-up, as one of eight workers computes it. It is a job of scripts/gpu/hour.py.

    python -m scripts.gpu._update_job METHOD MODEL_SETTINGS_AS_JSON

One card cannot hold the others, and a worker that is alone would neither quantize nor select in a shard only. So the worker
receives copies of its own messages. That gives the time of its arithmetic without the link's, which does not depend on
the values. These are of no use.
"""

import functools
import json
import statistics
import sys
import time
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import optax
from jax import lax

from scape_gasloc import models
from scape_gasloc.config import preset, update
from scape_gasloc.train.optimizers import make_optimizer
from scape_jax._core import collectives
from scape_jax._train_step.worker_step import optimizer_step
from scripts.gpu._hour_plan import METHODS, WORKERS
from scripts.gpu._jobs import report, wait_for_card

_RATE, _TURNS = 1e-3, 5
_IN_A_ROW = 16  # `compress` refreshes its bases in each of the first 16 steps, and then in every fourth
# Without it XLA would fuse across a collective, and drop what is not sent to this worker.
_hide = lax.optimization_barrier
_WITH_ITSELF: dict[str, Any] = {
    "axis_size": lambda _: WORKERS,
    "check_local": lambda *_: None,
    "worker_index": lambda _: _hide(jnp.zeros((), jnp.int32)),
    "all_reduce_sum": lambda tree, *_, **__: optax.tree.scale(WORKERS, _hide(tree)),
    "all_gather": lambda x, *_, **__: _hide(jnp.broadcast_to(x, (WORKERS, *x.shape))),
    "all_to_all": lambda x, *_, **__: _hide(jnp.broadcast_to(_hide(x)[0], x.shape)),
    "reduce_scatter": lambda x, _: WORKERS * _hide(x)[0].astype(jnp.float32),
}


def compile_update(method: str, model: dict[str, Any]) -> tuple[Any, Any]:
    """Returns the compiled functions () -> (params, state, grads) and (params, state, grads) -> (params, state, metrics)."""
    config = update(preset("llama134m"), {"model.preset": "llama500m"} | model | METHODS[method])
    if method == "adamw":  # as users have it today
        tx: Any = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(_RATE, weight_decay=0.1))

        def step(params: Any, state: Any, grads: Any) -> tuple[Any, Any, Any]:
            updates, state = tx.update(grads, state, params)
            return optax.apply_updates(params, updates), state, {}
    else:
        tx = make_optimizer(config, lambda _: _RATE, None)  # type: ignore[arg-type]
        step = functools.partial(optimizer_step, tx, loss=jnp.ones(()), level=tx.final_level or None)

    def begin() -> tuple[Any, Any, Any]:
        params = models.init_params(config.model.build())
        return params, tx.init(params), optax.tree.random_like(jax.random.key(0), params)

    with mock.patch.multiple(collectives, **_WITH_ITSELF):
        first = jax.jit(begin).lower()
        return first.compile(), jax.jit(step, donate_argnums=(0, 1)).lower(*first.out_info).compile()


def main(method: str, model: dict[str, Any]) -> None:
    began = time.monotonic()
    begin, step = compile_update(method, model)
    start_secs = time.monotonic() - began
    wait_for_card()
    (params, state, grads), secs = begin(), []
    for _ in range(1 + _TURNS):
        began = time.perf_counter()
        for _ in range(_IN_A_ROW):
            params, state, _ = step(params, state, grads)
        jax.block_until_ready((params, state))
        secs.append((time.perf_counter() - began) / _IN_A_ROW)
    report({
        "ms": round(1e3 * statistics.median(secs[1:]), 3), "start_secs": round(start_secs),
        "parameters": optax.tree.size(params), "temporary_bytes": step.memory_analysis().temp_size_in_bytes,
    })  # fmt: skip


if __name__ == "__main__":
    main(sys.argv[1], json.loads(sys.argv[2]))
