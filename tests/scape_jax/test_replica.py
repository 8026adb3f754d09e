"""Workers that span several devices train a small Llama as workers of one device do.

SCAPE selects in rows of what a device holds. So the workers of one device get these parts as leaves of their own, which a
concatenation in the loss puts together: the same rows, the same numbers to rounding.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

import scape_jax
from scape_gasloc import models
from tests.helpers import assert_bit_equal, assert_close, long, make_mesh
from tests.scape_jax.side_by_side import on_host, one_program

CONFIG, STEPS = models.preset("tiny"), 4
# With the usual eps the first steps of an entry whose gradient is nearly zero go by the sign of a rounding error.
SETTINGS: dict[str, Any] = {"weight_decay": 0.1, "clip_norm": 0.5, "eps": 1e-3}


def mesh_of(data: int, fsdp: int, tensor: int) -> Mesh:
    devices = np.array(jax.devices()[: data * fsdp * tensor]).reshape(data, fsdp, tensor)
    return Mesh(devices, ("data", "fsdp", "tensor"), axis_types=(AxisType.Auto,) * 3)


def divided(mesh: Mesh) -> tuple[models.Partitioning, Any]:
    division = models.Partitioning((("fsdp", mesh.shape["fsdp"]), ("tensor", mesh.shape["tensor"])))
    return division, models.param_specs(CONFIG, division)


def batches() -> list[dict[str, np.ndarray]]:
    rng = np.random.default_rng(1)
    shape = (8, 25)  # other numbers than those of the model, so that shapes tell weights from activations
    return [{"tokens": rng.integers(0, CONFIG.vocab_size, shape).astype(np.int32)} for _ in range(STEPS)]


def cuts(spec: P) -> list[tuple[int, str]]:
    """(dimension, mesh axis) of each cut."""
    return [
        (i, name)
        for i, entry in enumerate(spec)
        if entry
        for name in ([entry] if isinstance(entry, str) else entry)
    ]


def split(x: Any, spec: P, sizes: dict[str, int]) -> list[Any]:
    """The part of each device of a worker."""
    parts = [x]
    for axis, name in cuts(spec):
        parts = [piece for part in parts for piece in np.split(part, sizes[name], axis)]
    return parts


def join(parts: list[Any], spec: P, sizes: dict[str, int]) -> Any:
    for axis, name in reversed(cuts(spec)):
        n = sizes[name]
        parts = [jnp.concatenate(parts[i : i + n], axis) for i in range(0, len(parts), n)]
    return parts[0]


def run(step: scape_jax.TrainStep, params: Any) -> tuple[list[Any], Any, Any, Any]:
    """(metrics of each step, exact parameters, what the step holds of them, its state)."""
    state, params, measured = step.init(params), step.place(params), []
    for batch in batches():
        params, state, metrics = step(params, state, batch)
        measured.append({name: x for name, x in metrics.items() if name != "wire_bytes"})
    return on_host(measured), on_host(step.weights(params, state)), params, state


def run_whole(
    tx: Any, start: Any, specs: Any, sizes: dict[str, int], **options: Any
) -> tuple[list[Any], Any]:
    """(metrics, parameters) of workers of one device, whose leaves are the parts that devices of the others hold."""

    def whole(parts: Any) -> Any:
        return jax.tree.map(lambda spec, x: join(x, spec, sizes), specs, parts, is_leaf=is_spec)

    loss = models.loss_fn(CONFIG)
    of_parts = functools.wraps(loss)(lambda parts, batch: loss(whole(parts), batch))
    step = scape_jax.make_train_step(of_parts, tx, make_mesh(sizes["data"]), **options)
    measured, parts, _, _ = run(step, jax.tree.map(lambda x, spec: split(x, spec, sizes), start, specs))
    return measured, on_host(whole(parts))


# In int8, a difference of rounding between the two sides could grow to a whole level.
SCAPE = functools.partial(scape_jax.scape, 1e-2, 0.1, block_size=64, payload_dtype="float32", **SETTINGS)
OPTIMIZERS = {
    "adamw": functools.partial(scape_jax.adamw, 1e-2, **SETTINGS),
    "scape": functools.partial(SCAPE, density_warmup_steps=2),
    "sharded": functools.partial(SCAPE, density_warmup_steps=2, sharded=jnp.float32),
    "paper": functools.partial(SCAPE, rule="paper", codec="index"),
    "paper sharded": functools.partial(SCAPE, rule="paper", sharded=jnp.float32),
}


@long
@pytest.mark.parametrize(
    ("name", "shape"),
    [
        ("adamw", (4, 2, 1)),
        ("scape", (2, 2, 2)),
        ("sharded", (4, 2, 1)),
        ("paper", (2, 2, 2)),
        ("paper sharded", (4, 2, 1)),
    ],
)
def test_sharded_workers_match_replicated_ones(name, shape):
    mesh, tx = mesh_of(*shape), one_program(OPTIMIZERS[name](axis_name="data"))
    (division, specs), sizes = divided(mesh), dict(mesh.shape)
    step = scape_jax.make_train_step(
        models.loss_fn(CONFIG, division), tx, mesh, param_specs=specs, telemetry=True
    )
    start = on_host(models.init_params(CONFIG))
    got, params, placed, state = run(step, start)

    want, whole = run_whole(tx, start, specs, sizes, telemetry=True)
    assert_close(got, want, "model")
    assert_close(params, whole, "model")

    # Everything lies where it did before the first step.
    def unmoved(x: Any, like: Any) -> bool:
        return x.sharding.is_equivalent_to(like.sharding, x.ndim)

    assert jax.tree.all(jax.tree.map(unmoved, state, step.abstract_state(start)))
    assert jax.tree.all(jax.tree.map(unmoved, placed, step.abstract_params(start)))

    # Weights are gathered layer by layer, in the backward pass again: nowhere is a stacked matrix whole.
    if name == "adamw":
        text = step.lower(placed, state, batches()[0]).compile().as_text()
        assert "f32[2,16,64]" in text and "f32[2,32,64]" not in text

    # What the devices of a worker put into collectives with other workers is what the ledger says.
    found, wire = step.collective_bytes(), step.wire_bytes()
    for kind in ("all_reduce", "all_gather", "reduce_scatter"):
        assert sizes["fsdp"] * sizes["tensor"] * found[kind] == getattr(wire, f"{kind}_operand")


@long
def test_sharded_onebit_nearly_matches_replicated():
    """onebit, whose steps are signs: a rounding may turn one, so all but a few parameters must be those of whole workers."""
    mesh, tx = (
        mesh_of(2, 2, 2),
        scape_jax.onebit(1e-3, 0.5, block_size=64, weight_decay=0.1, axis_name="data", linger=1),
    )
    (division, specs), sizes = divided(mesh), dict(mesh.shape)
    step = scape_jax.make_train_step(models.loss_fn(CONFIG, division), tx, mesh, param_specs=specs)
    start = on_host(models.init_params(CONFIG))
    got, params, _, state = run(step, start)
    assert tuple(state[0].momentum.sharding.spec) == ("data", ("fsdp", "tensor"))

    want, whole = run_whole(tx, start, specs, sizes)
    np.testing.assert_allclose([x["loss"] for x in got], [x["loss"] for x in want], rtol=1e-4)
    pairs = list(zip(jax.tree.leaves(params), jax.tree.leaves(whole), strict=True))
    turned = sum(int(np.sum(np.abs(x - y) > 1e-4)) for x, y in pairs)
    assert turned < 0.01 * sum(x.size for x, _ in pairs)
    found, wire = step.collective_bytes(), step.wire_bytes()
    assert 4 * found["all_gather"] == wire.all_gather_operand


def is_spec(x: Any) -> bool:
    return isinstance(x, P)


def test_a_bad_gradient_on_one_device_stops_all():
    """Infinite where only one device of one worker sees it."""
    mesh = mesh_of(2, 2, 1)
    tx = scape_jax.scape(1e-2, 0.1, block_size=64, axis_name="data")
    loss = lambda params, x: jnp.sum(jnp.mean(x, axis=0) * params["w"])  # noqa: E731
    step = scape_jax.make_train_step(loss, tx, mesh, param_specs={"w": P("fsdp")})
    params = step.place({"w": np.ones((64, 64), np.float32)})
    state = step.init(params)
    x = np.random.default_rng(0).normal(size=(2, 64, 64)).astype(np.float32)
    params, state, _ = step(params, state, x)
    before = on_host((params, state))
    x[1, 63, 3] = np.inf
    params, state, metrics = step(params, state, x)
    assert metrics["skipped"] == 1
    assert_bit_equal((params, state._replace(stats=before[1].stats)), before)


@pytest.mark.parametrize("fsdp", [1, 2])
def test_a_sharded_worker_on_cpus_loads_no_program_from_the_cache(fsdp):
    """Loaded from there, the step of the test's Llama deadlocks within a few hundred calls."""

    def loads_the_step():
        loss = lambda params, x: jnp.sum(x * params["w"][None])  # noqa: E731
        tx, events = scape_jax.adams(1e-3, axis_name="data"), []
        step = scape_jax.make_train_step(loss, tx, mesh_of(2, fsdp, 1), param_specs={"w": P("fsdp")})
        params = step.place({"w": np.ones(8, np.float32)})
        lowered = step.lower(params, step.init(params), np.ones((4, 8), np.float32))
        jax.monitoring.register_event_listener(listener := lambda event, **_: events.append(event))
        lowered.compile()
        jax.monitoring.unregister_event_listener(listener)
        return "/jax/compilation_cache/cache_hits" in events

    loads_the_step()
    assert loads_the_step() == (fsdp == 1)


def test_settings_that_cannot_work_are_refused():
    mesh, params = mesh_of(2, 2, 2), {"w": np.ones((6, 8), np.float32)}
    tx = scape_jax.adams(1e-3, axis_name="data")

    def start(specs):
        scape_jax.make_train_step(lambda p, x: jnp.sum(p["w"]), tx, mesh, param_specs=specs).init(params)

    for specs, message in [
        ({"w": P("data")}, "shards 'w' over 'data', which is not an axis inside"),
        ({"w": P(("fsdp", "tensor"))}, "6 is not divisible by 4"),
        ({"w": P("fsdp", "fsdp")}, "must name each axis once"),
        ({"v": P()}, "does not have the tree structure"),
    ]:
        with pytest.raises(ValueError, match=message):
            start(specs)
