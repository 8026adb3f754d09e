"""Stores a short trajectory of each method, and raises the revision of those whose trajectory has changed.

    python -m scripts.bench._lib.trajectories

Four workers pull a matrix and a vector towards noisy targets. The targets have rows of unlike scales, an unused row and a
common drift, since rules differ in how they treat those.
"""

import functools
import json
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax
import scape_jax
from scape_gasloc.config import Config, OptimizerConfig, RunConfig
from scape_gasloc.train._run_clock import spread_steps
from scape_gasloc.train.optimizers import make_optimizer
from scape_jax.methods import METHODS as OPTIMIZERS
from scripts.bench._lib.revisions import PLAIN_INT4, TRAJECTORIES

_WORKERS, _SIDE, _RATE = 4, 96, 0.01
_STEPS = 12  # more than the periods at which whiten and compress refresh their state
_ROUNDS = 3  # later ones in int4 amplify rounding
_TOLERANCE = 2e-3


def _problem() -> tuple[Any, np.ndarray]:
    """Returns the parameters, and the targets as (steps, workers, rows, columns)."""
    rng = np.random.RandomState(0)  # whose stream NumPy never changes
    normal = lambda *shape: np.asarray(rng.standard_normal(shape), np.float32)  # noqa: E731
    params = {"layers": {"w": 0.02 * normal(1, _SIDE, _SIDE)}, "norm": 0.02 * normal(_SIDE)}
    scales = np.exp(normal(_SIDE, 1) / 2 + normal(_SIDE) / 2)
    return params, scales * (0.5 + normal(_SIDE, _SIDE) + normal(_STEPS, _WORKERS, _SIDE, _SIDE))


def _loss(params: Any, targets: jax.Array) -> jax.Array:
    return 10 * jnp.mean((params["layers"]["w"] + params["norm"][None, None] - targets)[:, 1:] ** 2)


def _sample(params: Any) -> list[float]:
    """Returns how far some entries have moved: four of the unused row, 24 of the other rows and four of the vector."""
    moved = jax.tree.map(np.subtract, jax.device_get(params), _problem()[0])
    matrix = moved["layers"]["w"][0]
    return [float(f"{x:.4g}") for x in (*matrix[0, ::24], *matrix.diagonal()[1::4], *moved["norm"][::24])]


def _mesh(axis: str) -> Any:
    return scape_jax.shared_mesh({axis: _WORKERS}, jax.devices()[:1])


def _in_steps(overlap: bool = False, **settings: Any) -> list[list[float]]:
    config = Config(run=RunConfig(steps=_STEPS), optimizer=OptimizerConfig(**settings))
    tx = make_optimizer(config, lambda _: jnp.float32(_RATE), "data")
    step = scape_jax.make_train_step(_loss, tx, _mesh("data"), overlap=overlap)
    params, targets = _problem()
    params, state, samples = step.place(params), step.init(params), []
    for batch in targets:
        params, state, _ = step(params, state, batch)
        samples.append(_sample(params))
    return [samples[2], samples[-1]]


def _in_rounds(
    make: Callable[..., gasloc_jax.OuterOptimizer], delay: int = 0, **options: Any
) -> list[list[float]]:
    local_step = gasloc_jax.make_local_step(_loss, optax.sgd(1.0))
    run_round = gasloc_jax.make_round(
        local_step, make(axis_name="worker", **options), _mesh("worker"), delay=delay
    )
    params, targets = _problem()
    state, samples = run_round.init(params), []
    for batch in targets[:_ROUNDS]:
        state, _ = run_round(state, batch[:, None, None].repeat(1 + delay, 1), 1 + delay)
        samples.append(_sample(jax.tree.map(lambda x: np.asarray(x)[0], state.params)))
    return [samples[0], samples[-1]]


_gossip = functools.partial(_in_rounds, topology=gasloc_jax.random_pairs())
# With the DiLoCo paper's step, since the studies name theirs, and a default may change.
_gasloc = functools.partial(gasloc_jax.gasloc, optax.sgd(0.7, 0.9, nesterov=True))
_diloco = functools.partial(gasloc_jax.diloco, 0.7, 0.9)
_PAYLOADS: dict[str, Any] = {f"int{bits}": f"int{bits}" for bits in (8, 4, 2, 1)}
_PAYLOADS[PLAIN_INT4] = gasloc_jax.make_payload("int4", random_signs=False)
METHODS: dict[str, Callable[..., list[list[float]]]] = {
    **{name: functools.partial(_in_steps, name=name) for name in OPTIMIZERS},
    # With this limit each worker clips at 1, which acts in these steps.
    **{
        x: functools.partial(_in_steps, name=x, clip_norm=0.5)
        for x in ("demo", "sparseloco", "distributed_lion")
    },
    "onebit": functools.partial(_in_steps, name="onebit", density=0.5, clip_norm=0.5),
    "scape": functools.partial(_in_steps, rule="paper"),
    "compensated": functools.partial(_in_steps, rule="compensated"),
    "whiten": functools.partial(_in_steps, name="adamw", whiten=True),
    "compress": functools.partial(_in_steps, name="adamw", bits=2),
    "overlap": functools.partial(_in_steps, name="adamw", overlap=True),
    "diloco": functools.partial(_in_rounds, _diloco),
    **{
        name: functools.partial(_gossip, getattr(gasloc_jax, name))
        for name in ("local_dadam", "local_gossip", "noloco")
    },
    "gasloc": functools.partial(_gossip, _gasloc),
    "groups": functools.partial(_gossip, _gasloc, group_size=2),
    "spice": functools.partial(_gossip, _gasloc, payload_density=0.25),
    **{f"gossip in {x}": functools.partial(_gossip, _gasloc, payload_dtype=x) for x in ("int8", "int4")},
    **{
        f"all-reduce in {name}": functools.partial(_in_rounds, _diloco, payload_dtype=payload)
        for name, payload in _PAYLOADS.items()
    },
    "uneven steps": lambda: spread_steps(6, 6, [6, 3, 2])[:2].tolist(),
}
# Options on which figures rest. Their steps follow those of the method's own trajectory.
VARIANTS: dict[str, list[dict[str, Any]]] = {
    "compress": [{"bits": 1}],
    "onebit": [{"density": 1.0, "linger": 3}],
    "gasloc": [
        {"delay": 1},
        *({"topology": getattr(gasloc_jax, x)()} for x in ("exponential", "random_ring", "ring")),
    ],
}


def trajectory(method: str) -> list[list[float]]:
    variants: list[dict[str, Any]] = [{}, *VARIANTS.get(method, ())]
    return [step for options in variants for step in METHODS[method](**options)]


def distance(found: list[list[float]], stored: list[list[float]]) -> float:
    """Returns the largest relative difference of a step, without its two worst entries.

    On another processor, rounding may move an entry across a quantization level or out of a mask.
    """
    differences = np.sort(np.abs(np.subtract(found, stored)), axis=1)[:, -3]
    return float(np.max(differences / np.sqrt(np.mean(np.square(stored), axis=1))))


def updated_entry(stored: dict[str, Any] | None, found: list[list[float]]) -> dict[str, Any]:
    """Returns a method's entry, which has the next revision if the trajectory has changed."""
    if stored and distance(found[: len(known := stored["trajectory"])], known[: len(found)]) <= _TOLERANCE:
        return stored | {"trajectory": known + found[len(known) :]}  # a new variant changes no rule
    return {"revision": stored["revision"] + 1 if stored else 1, "trajectory": found}


def main() -> None:
    stored, lines = json.loads(TRAJECTORIES.read_text()), []
    for name in METHODS:
        if (entry := updated_entry(stored.get(name), trajectory(name))) != stored.get(name):
            print(f"{name} has a new trajectory, and revision {entry['revision']}.")
        lines.append(f"{json.dumps(name)}: {json.dumps(entry)}")
    TRAJECTORIES.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
