"""Times a whole update on one device: SCAPE and onebit on an axis of size 1, and optax.adamw (scripts/gpu/check.py)."""

import functools
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

import scape_jax
from scripts.gpu._prng import make_key
from scripts.gpu._run import OUT_OF_TIME, Limits, Row, brief, memory_limit

BASE = "optax.adamw"
DENSITIES = (0.1, 0.01)
FEW = ("layers/mlp/up/kernel", "final_norm/scale")
# Updates in one measurement, so that the dispatch of each overlaps with the update before.
IN_A_ROW = 5
# For each parameter, adamw reads g, m, v, p and writes m, v, p; SCAPE reads g, h, p and writes h, p; 4 bytes each. A worker
# alone also selects in all rows, and so reads h and g again: it needs at least 28 bytes. onebit alone reads g twice, and
# reads and writes r, m, p.
FLOOR_BYTES = {BASE: 28, "optax.clip + adamw": 32, "onebit": 32}
SCAPE_FLOOR_BYTES = 20
# Parameters and two gradients take 12 bytes, and two optimizers up to 12 each. The rest is for temporary buffers.
_BYTES_PER_PARAMETER = 64


def llama500m(parameters: int, few: bool = False) -> dict[str, tuple[int, ...]]:
    """Shapes of models.preset("llama500m"), with 513.6 M parameters, or of the largest similar model with `parameters` or
    fewer.

    Width, layers and vocabulary shrink together in sixteenths, at least to one sixteenth. few: return only two of the
    leaves, because compiling takes long on a CPU.
    """
    for part in range(16, 0, -1):
        shapes = _shapes(width=1536 * part // 16, layers=part, vocab=32000 * part // 16)
        if sum(int(np.prod(shape)) for shape in shapes.values()) <= parameters:
            break
    return {name: shapes[name] for name in FEW} if few else shapes


def _shapes(width: int, layers: int, vocab: int) -> dict[str, tuple[int, ...]]:
    wide = width * 8 // 3
    return {
        "embed/embedding": (vocab, width),
        "final_norm/scale": (width,),
        "head/kernel": (width, vocab),
        "layers/attention/key/kernel": (layers, width, width // 2),
        "layers/attention/out/kernel": (layers, width, width),
        "layers/attention/query/kernel": (layers, width, width),
        "layers/attention/value/kernel": (layers, width, width // 2),
        "layers/attention_norm/scale": (layers, width),
        "layers/mlp/down/kernel": (layers, wide, width),
        "layers/mlp/gate/kernel": (layers, width, wide),
        "layers/mlp/up/kernel": (layers, width, wide),
        "layers/mlp_norm/scale": (layers, width),
    }


def normal(shapes: dict[str, tuple[int, ...]], seed: int, std: float) -> dict[str, jax.Array]:
    """Random arrays with a normal distribution."""

    @jax.jit
    def make(key):
        keys = jax.random.split(key, len(shapes))
        return {n: std * jax.random.normal(k, s) for k, (n, s) in zip(keys, shapes.items(), strict=True)}

    return make(make_key(seed))


class Updater:
    """An optimizer with its own parameters and state, which every update replaces in place."""

    def __init__(self, tx: Any, params: Any, grads: list[Any]):
        self.grads, self.count = grads, 0
        self.params = jax.tree.map(jnp.copy, params)
        if getattr(tx, "apply", None) is None:
            self.state = jax.jit(tx.init)(params)

            def update(params, state, grads, **_):
                updates, state = tx.update(grads, state, params)
                return optax.apply_updates(params, updates), state

            self.run = jax.jit(update, donate_argnums=(0, 1))
            self.take(2)
            return
        mesh = Mesh(np.array(jax.devices()[:1]), ("data",), axis_types=(AxisType.Auto,))
        # As the step returns them, or its second call would compile it again.
        self.params = jax.device_put(self.params, jax.NamedSharding(mesh, P()))

        def over(function, into, out, donate=()):
            mapped = jax.shard_map(function, mesh=mesh, in_specs=into, out_specs=out, check_vma=False)
            return jax.jit(mapped, donate_argnums=donate)

        def step(params, state, grads):
            return tx.apply(grads, state, params, level=tx.final_level)

        specs = scape_jax.state_specs(jax.eval_shape(over(tx.init, (P(),), P()), params), axis_name="data")
        self.state = over(tx.init, (P(),), specs)(params)
        # The program that a run uses after its first step, which is dense. The masks are empty at first, and complete from
        # the second step on.
        self.run = over(step, (P(), specs, P()), (P(), specs), donate=(0, 1))
        self.take(3)

    def take(self, times: int) -> float:
        """Runs `times` updates; returns the seconds of one."""
        start = time.perf_counter()
        for _ in range(times):
            grads = self.grads[self.count % len(self.grads)]
            self.params, self.state = self.run(self.params, self.state, grads)
            self.count += 1
        jax.block_until_ready((self.params, self.state))
        return (time.perf_counter() - start) / times


def methods(implementation: str, few: bool = False) -> dict[str, Callable[[], Any]]:
    """Optimizers by name; the others are compared with the first one. few: leave out the variants."""
    settings: dict[str, Any] = {"weight_decay": 0.1, "clip_norm": 1.0}
    adamw = lambda: optax.adamw(1e-3, weight_decay=0.1)  # noqa: E731
    kind: dict[str, Any] = {} if implementation == "default" else {"implementation": implementation}
    optimizers: dict[str, Callable[[], Any]] = {BASE: adamw}
    if not kind:
        optimizers["optax.clip + adamw"] = lambda: optax.chain(optax.clip_by_global_norm(1.0), adamw())
    scape = functools.partial(scape_jax.scape, 1e-3, rule="paper", axis_name="data", **settings, **kind)
    for density in DENSITIES:
        name = f"scape d={density}" + (f", {implementation}" if kind else "")
        optimizers[name] = functools.partial(scape, density)
        if not kind and not few:  # this variant reads the gradient once less
            optimizers[f"{name}, skip_nonfinite=kept"] = functools.partial(
                scape, density, skip_nonfinite="kept"
            )
    onebit = functools.partial(scape_jax.onebit, 1e-3, axis_name="data", **settings, **kind)
    return optimizers | {f"onebit, {implementation}" if kind else "onebit": onebit}


def time_updates(implementation: str, limits: Limits) -> Iterator[Row]:
    """Times one optimizer at a time in turns with the baseline, on a model that fits the device.

    `implementation` is that of SCAPE and onebit, or "default". Each ratio compares neighbouring runs.
    """
    shapes = llama500m(int(min(limits.parameters, memory_limit() / _BYTES_PER_PARAMETER)), limits.quick)
    size = sum(int(np.prod(shape)) for shape in shapes.values())
    params, grads = normal(shapes, 0, 0.02), [normal(shapes, seed, 1e-3) for seed in (1, 2)]
    updaters: dict[str, Updater] = {}
    for name, make in methods(implementation, limits.quick).items():
        row, start = {"method": name, "params": size}, time.perf_counter()
        if limits.over:
            yield row | OUT_OF_TIME
            continue
        try:
            updaters[name] = Updater(make(), params, grads)
            yield row | {"status": "compiled", "secs": round(time.perf_counter() - start, 1)}
            yield row | _summarize(name, size, _take_turns(updaters, limits))
        except Exception as error:  # the others are timed anyway
            yield row | {"status": "error", "detail": brief(error)}
        if name != BASE:
            updaters.pop(name, None)


def _take_turns(updaters: dict[str, Updater], limits: Limits) -> dict[str, list[float]]:
    """Returns the seconds of each optimizer's update in each turn."""
    turns = [{name: x.take(IN_A_ROW) for name, x in updaters.items()} for _ in limits.turns()]
    return {name: [turn[name] for turn in turns] for name in updaters}


def _summarize(name: str, size: int, secs: dict[str, list[float]]) -> Row:
    times = secs[name]
    ratio = np.array(times) / np.array(secs.get(BASE, times))
    floor = FLOOR_BYTES.get(name.partition(",")[0], SCAPE_FLOOR_BYTES)
    return {
        "status": "timed",
        "median_ms": float(np.median(times) * 1e3),
        "ratio_median": float(np.median(ratio)) if BASE in secs else None,
        "ratio_min": float(ratio.min()) if BASE in secs else None,
        "ratio_max": float(ratio.max()) if BASE in secs else None,
        "floor_bytes_per_param": floor,
        "floor_gb_per_sec": floor * size / float(np.median(times)) / 1e9,
        "repeats": len(times),
    }
