"""Bad input to scape_jax: errors say what must hold, what was given and what to do, before the first compile.

Nothing of a training step may be traced before the error: the loss functions here fail when they are called. One case stands
for each check.
"""

import functools
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding, PartitionSpec

import scape_jax
from tests.helpers import make_mesh
from tests.scape_jax.contract_table import SCAPE, make_params

WORKERS = 4


def never_traced(params: Any, batch: Any) -> jax.Array:
    pytest.fail("the loss was traced before the error")


def step_of(tx: Any, **options: Any) -> scape_jax.TrainStep:
    return scape_jax.make_train_step(never_traced, tx, make_mesh(WORKERS), **options)


def raises(kind: type[Exception], *parts: str) -> Any:
    """The message holds these texts in this order: the invariant, the value given, the remedy."""
    return pytest.raises(kind, match="(?s)" + ".*".join(re.escape(part) for part in parts))


BAD_SCAPE = [
    ({"density": 1.5}, "density must be in (0, 1], got 1.5. Use 1.0 for a dense exchange."),
    ({"density": True}, "density must be in (0, 1], got True."),
    ({"b1": 1.0}, "b1 must be in [0, 1), got 1.0. Typical: b1=0.9, b2=0.95."),
    ({"b2": "0.9"}, "b2 must be in [0, 1), got '0.9'."),
    ({"eps": float("nan")}, "eps must be a finite number >= 0, got nan. Typical: 1e-8."),
    ({"clip_norm": 0}, "clip_norm must be a finite number > 0, got 0. Use None for no clipping."),
    ({"skip_spike": -1.0}, "skip_spike must be a finite number > 0, got -1.0. Use None to skip no spikes."),
    ({"block_size": 33}, "block_size must be a multiple of 32, got 33. Typical: 4096."),
    ({"block_size": 0}, "block_size must be a whole number >= 32, got 0. Typical: 4096."),
    ({"block_size": 64.0}, "block_size must be a whole number >= 32, got 64.0."),
    ({"density_warmup_steps": -1}, "density_warmup_steps must be a whole number >= 0, got -1. 0 disables"),
    ({"density_warmup_steps": 1 << 24}, "density_warmup_steps must be below 2**24, got 16777216. Use fewer."),
    ({"codec": "zip"}, "codec must be one of ('auto', 'bitmap', 'index'), got 'zip'."),
    ({"clip_order": "after"}, "clip_order must be one of ('before', 'paper'), got 'after'."),
    ({"bias_correction": True}, "bias_correction must be one of ('both', 'none', 'momentum'), got True."),
    (
        {"rule": "again"},
        "rule must be one of ('compensated', 'paper'), got 'again'.",
    ),
    ({"skip_nonfinite": "all"}, "skip_nonfinite must be one of (True, False, 'kept'), got 'all'."),
    (
        {"implementation": "cuda"},
        "implementation must be one of ('xla', 'pallas', 'triton', None), got 'cuda'.",
    ),
    (
        {"payload_dtype": "float16"},
        "payload_dtype must be jnp.int8, jnp.float32 or jnp.bfloat16, got dtype('float16').",
    ),
    ({"payload_dtype": "fp32"}, "payload_dtype must be jnp.int8, jnp.float32 or jnp.bfloat16, got 'fp32'."),
    ({"sharded": "int8"}, "sharded must be jnp.float32 or jnp.bfloat16, got dtype('int8')."),
    (
        {"payload_dtype": "int8", "rule": "paper"},
        "payload_dtype must be jnp.float32 or jnp.bfloat16, got dtype('int8').",
    ),
    ({"clip_order": "paper"}, "clip_order='paper' is for the published rule. Add rule='paper'"),
    ({"rule": "paper", "score": abs}, "score is for the compensated rule."),
    ({"density": 1e-6}, "density must be at least 2**-16, got 1e-06."),
]
NO_KERNEL = [
    ({"block_size": 96}, "there is no kernel for block_size=96, no power of two up to 8192. Use None."),
    ({"rule": "compensated"}, "the compensated rule is plain JAX on all devices."),
    ({"sharded": True}, "there is no kernel for sharded=True. Use None."),
]


@pytest.mark.parametrize(("options", "message"), BAD_SCAPE, ids=str)
def test_bad_setting_of_scape_is_refused(options, message):
    for make in (functools.partial(scape_jax.scape, 1e-3), scape_jax.scale_by_scape):
        with raises(ValueError, message):
            make(**options)


@pytest.mark.parametrize(("options", "message"), NO_KERNEL, ids=str)
def test_named_kernel_that_does_not_exist_is_refused(options, message):
    with raises(NotImplementedError, "implementation='triton'", message):
        scape_jax.scape(1e-3, implementation="triton", **{"rule": "paper"} | options)


BAD_OTHERS = {
    scape_jax.adams: [({"payload_dtype": "float16"}, "payload_dtype must be")],
    scape_jax.adamw: [({"payload_dtype": "float16"}, "payload_dtype must be")],
    scape_jax.topk: [
        ({"density": 0}, "density must be in (0, 1], got 0"),
        ({"block_size": 0}, "block_size must be a whole number >= 1, got 0"),
        ({"optimizer": "sgd"}, "optimizer must be one of ('adamw', 'adams'), got 'sgd'"),
    ],
    scape_jax.demo: [
        ({"density": 1.5}, "density must be in (0, 1], got 1.5"),
        ({"block_size": 0}, "block_size must be a whole number >= 1, got 0"),
        ({"momentum_decay": 1.0}, "momentum_decay must be in [0, 1), got 1.0"),
        ({"payload_dtype": "float16"}, "payload_dtype must be"),
    ],
    scape_jax.sparseloco: [
        ({"error_decay": 1.1}, "error_decay must be in [0, 1], got 1.1"),
        ({"outer_learning_rate": -1.0}, "learning_rate must be a finite number >= 0, got -1.0"),
    ],
    scape_jax.distributed_lion: [({"b2": 1.0}, "b2 must be in [0, 1), got 1.0. Typical: b1=0.9, b2=0.99")],
    scape_jax.onebit: [
        ({"density": 0.3}, "density must be 1 or 0.5 or 0.25 or"),
        ({"density": 0.5, "block_size": 32}, "density must be 1 (32 entries of a row of 32), got 0.5"),
        ({"density": 1.5}, "density must be in (0, 1], got 1.5"),
        ({"block_size": 1000}, "block_size must be a power of two, got 1000. Typical: 4096"),
        ({"block_size": 16}, "block_size must be a whole number >= 32, got 16"),
        ({"momentum": -0.1}, "momentum must be a finite number >= 0, got -0.1"),
        ({"density_warmup_steps": -1}, "density_warmup_steps must be a whole number >= 0, got -1"),
        ({"linger": -1}, "linger must be"),
    ],
}
OPTIMIZERS = [scape_jax.scape, *BAD_OTHERS]


@pytest.mark.parametrize("make", OPTIMIZERS)
def test_bad_setting_of_each_optimizer_is_refused(make):
    """The settings that all have, then its own."""
    common = [
        (
            {"learning_rate": -1e-3},
            "learning_rate must be a finite number >= 0, got -0.001. Use a number, or",
        ),
        ({"weight_decay": -0.1}, "weight_decay must be a finite number >= 0, got -0.1"),
        ({"clip_norm": 0}, "clip_norm must be a finite number > 0, got 0"),
    ]
    if make is not scape_jax.demo:
        common.append(({"b1": 1.0}, "b1 must be in [0, 1), got 1.0"))
    for options, message in [*common, *BAD_OTHERS.get(make, [])]:
        with raises(ValueError, message):
            make(**{"learning_rate": 1e-3, **options})


def test_bad_arguments_of_wire_bytes_are_refused():
    params = {"w": jax.ShapeDtypeStruct((8, 8), jnp.float32)}
    for options, message in (
        ({"num_workers": 0}, "num_workers must be >= 1, got 0"),
        ({"num_workers": 2, "step": 0}, "step counts from 1, got 0"),
        ({"num_workers": 2, "method": "gossip"}, "method must be one of 'adams', 'adamw', 'all_reduce'"),
        ({"num_workers": 2, "density": 2.0}, "density must be in (0, 1], got 2.0"),
        ({"num_workers": 2, "density": 2.0, "method": "topk"}, "density must be in (0, 1], got 2.0"),
    ):
        with raises(ValueError, message):
            scape_jax.wire_bytes(params, **options)


@pytest.mark.parametrize(
    ("axis", "given"), [(("data", "model"), "'model'"), (None, "None")], ids=["unknown", "none"]
)
def test_axis_not_in_the_mesh_is_refused(axis, given):
    with raises(ValueError, "axis_name must name", f"got {given}", "('data',)", "Use one of these"):
        step_of(SCAPE(axis_name="data"), axis_name=axis)


@pytest.mark.parametrize("make", [scape_jax.scape, scape_jax.adams])
def test_unbound_axis_is_refused(make):
    """update (and SCAPE's init) outside shard_map, or under a mesh without the axis."""
    tx, params = make(1e-3, axis_name="data"), make_params()
    with raises(ValueError, "axis_name must name an axis of the mesh", "got 'data'", "jax.set_mesh", "pmap"):
        tx.update(params, tx.init(params), params)
    with raises(ValueError, "axis_name must name an axis", "got 'model'", "not bound", "make_train_step"):
        step_of(make(1e-3, axis_name="model")).init(make_params())


SHARED, GROUPS = SCAPE(axis_name="data"), {"layer": "a", "odd": "b", "temp": "a"}
DIVERGING = {
    # Each worker would train a model of its own, and nothing would tell.
    "adamw": (optax.adamw(1e-3), "tx does not exchange gradients between workers", "all_reduce_gradients"),
    "scale_by_adams": (scape_jax.scale_by_adams(), "tx does not exchange gradients"),
    "scape without the axis": (scape_jax.scape(1e-3), "same update", "'layer/bias'", "axis_name='data'"),
    "adams without the axis": (scape_jax.adams(1e-3), "same update", "'layer/bias'", "axis_name='data'"),
    "one group": (optax.partition({"a": SHARED, "b": optax.sgd(0.1)}, GROUPS), "same update", "'odd'"),
    # The trace would be stored as one array but hold W values: a checkpoint would keep only one of them.
    "state first": (optax.chain(optax.trace(0.9), SHARED), "'0/trace/layer/bias'", "after the exchange"),
    # Each worker would decide for itself, and those that exchange would wait for those that do not.
    "MultiSteps": (optax.chain(optax.MultiSteps(SHARED, 2)), "MultiSteps", "make_train_step(accumulate="),
    "apply_if_finite": (optax.chain(optax.apply_if_finite(SHARED, 3)), "forever", "skip_nonfinite=True"),
}


@pytest.mark.parametrize("name", DIVERGING)
def test_optimizer_with_which_workers_would_differ_is_refused(name):
    tx, *parts = DIVERGING[name]
    with raises(ValueError, *parts):
        step_of(tx).init(make_params())


def test_bad_accumulation_is_refused():
    with raises(ValueError, "accumulate must be a whole number >= 1, got 0"):
        step_of(SCAPE(axis_name="data"), accumulate=0)


@pytest.mark.parametrize("make", OPTIMIZERS)
def test_leaf_that_is_no_real_float_names_its_path(make):
    for dtype in ("int32", "complex64"):
        params = {"layer": {"kernel": jnp.ones((4, 4)), "table": [jnp.ones(3, dtype)]}}
        with raises(TypeError, "real floating-point array", "'layer/table/0'", dtype, "wrt="):
            step_of(make(1e-3, axis_name="data")).init(params)


def array_of_workers(values: list[np.ndarray]) -> jax.Array:
    """Says that it is replicated but holds another value on each worker, as two seeds would give."""
    mesh = make_mesh(len(values))
    parts = [jax.device_put(v, d) for v, d in zip(values, mesh.devices.flat, strict=True)]
    return jax.make_array_from_single_device_arrays(
        values[0].shape, NamedSharding(mesh, PartitionSpec()), parts
    )


def test_parameters_that_differ_name_leaf_and_worker():
    same = np.arange(12, dtype=np.float32).reshape(3, 4)
    other = same.copy()
    other[1, 2] += 1
    same, other = (x.astype(jnp.bfloat16) for x in (same, other))
    params = {"a": array_of_workers([same] * 4), "b": {"c": array_of_workers([same, same, other, same])}}
    with raises(ValueError, "start from the same parameters", "'b/c'", "worker(s) [2]", "one seed"):
        step_of(SCAPE(axis_name="data")).init(params)


@pytest.mark.parametrize(
    "values",
    [([1, 2], [2, 1]), ([0.0], [-0.0]), ([1], [1 + 2**-23]), (np.zeros((64, 64)), np.ones((64, 64)))],
    ids=["swapped", "sign of zero", "last bit", "equal sums of bits by odd weights"],
)
def test_differences_that_a_sum_would_miss_are_seen(values):
    one, other = map(np.float32, values)
    with raises(ValueError, "start from the same parameters", "'w'", "worker(s) [1]"):
        scape_jax.check_equal_on_workers({"w": array_of_workers([one, other])}, make_mesh(2))
    scape_jax.check_equal_on_workers({"w": array_of_workers([one, one])}, make_mesh(2))


BAD_BATCHES = {
    "no multiple": (
        {"x": np.ones((8, 2))},
        "workers * accumulate = 4 * 3 = 12, got 8 rows in 'x'. Use a multiple",
    ),
    "no rows": ({"x": np.ones((12, 2)), "y": np.ones((0, 2))}, "got 0 rows in 'y'"),
    "a number": (
        {"x": np.float32(1)},
        "an array with a row for each example, got a single value in 'x'. Use numpy",
    ),
}


@pytest.mark.parametrize("name", BAD_BATCHES)
def test_batch_that_does_not_divide_is_refused(name):
    batch, message = BAD_BATCHES[name]
    step, params = step_of(SCAPE(axis_name="data"), accumulate=3), make_params()
    with raises(ValueError, "batch must be ", message):
        step(params, step.abstract_state(params), batch)


def test_leaves_of_one_batch_have_equal_rows():
    step, state = own_step()
    with raises(ValueError, "equally many rows", "'x': 8, 'y': 4", "Cut or pad"):
        step(make_params(), state, {"x": np.ones((8, 2)), "y": np.ones(4)})


SHAPE = functools.partial(jax.ShapeDtypeStruct, dtype=jnp.float32)


@functools.cache
def own_step() -> tuple[scape_jax.TrainStep, Any]:
    """One for all cases, and the shapes of its state: nothing is compiled."""
    step = step_of(SCAPE(axis_name="data"))
    return step, step.abstract_state(make_params())


def reshaped(tree: Any, change: Any) -> Any:
    return jax.tree.map(lambda x: SHAPE(change(x.shape)), tree)


def one_workers(state: Any) -> Any:
    return state._replace(**{f: reshaped(getattr(state, f), lambda s: s[1:]) for f in state.per_worker})


FOREIGN = {
    "another model": (
        lambda state: state._replace(h={"w": SHAPE((4, 8, 64))}),
        ("another optimizer or model", "it lacks 'h/layer/bias'"),
    ),
    "other shapes": (
        lambda state: state._replace(h=state.h | {"odd": SHAPE((4, 64, 5))}),
        ("another model or other settings", "'h/odd' has shape (4, 64, 5)"),
    ),
    "one worker's shard": (one_workers, ("without the axis of workers",)),
    "inside a round": (
        lambda state: reshaped(state, lambda s: (2, *s)),
        ("from inside a round", "'count' has shape (2,)"),
    ),
    "nothing": (lambda _: None, ("belongs to another optimizer", "it lacks 'count'", "init(params)")),
}


@pytest.mark.parametrize("name", FOREIGN)
def test_state_of_another_step_is_refused(name):
    make, parts = FOREIGN[name]
    step, state = own_step()
    params, state, batch = make_params(), make(state), {"x": np.ones((8, 2))}
    for call in (step.__call__, step.compile_ahead, step.lower, lambda _, state, __: step.telemetry(state)):
        with raises(ValueError, "opt_state does not fit this step", "4 workers", *parts):
            call(params, state, batch)


@pytest.mark.parametrize("make", [SCAPE, functools.partial(scape_jax.demo, 1e-3, block_size=32)])
def test_state_of_other_workers_is_refused(make):
    """Else the residuals of half of the workers would be dropped."""
    tx, params = make(axis_name="data"), {"w": jnp.ones((32, 32))}
    state = scape_jax.make_train_step(never_traced, tx, make_mesh(8)).abstract_state(params)
    with raises(
        ValueError, "of 4 workers. It was made for 8 workers", "(8, ", "resize_workers(opt_state, 4)"
    ):
        step_of(tx)(params, state, np.ones((8, 2)))
    # In a shard_map of one's own two of them come to each worker.
    state = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), state)
    specs, whole = scape_jax.state_specs(state), PartitionSpec()
    update = jax.shard_map(
        tx.update,
        mesh=make_mesh(WORKERS),
        in_specs=(whole, specs, whole),
        out_specs=(whole, specs),
        check_vma=False,
    )
    with raises(ValueError, "is not one worker's shard", "and not (1, ", "state_specs", "resize_workers"):
        jax.eval_shape(update, params, state, params)


@pytest.mark.parametrize("make", [scape_jax.scape, scape_jax.adams, scape_jax.onebit])
def test_state_of_another_model_without_the_step_is_refused(make):
    """One row of moments would be broadcast to all rows of a gradient."""
    tx, small, params = make(1e-3), {"w": jnp.ones((1, 32))}, {"w": jnp.ones((32, 32))}
    with raises(ValueError, "is not one worker's shard", "/w' has shape (", "32)"):
        jax.eval_shape(tx.update, params, jax.eval_shape(tx.init, small), params)


def test_parameters_of_another_model_are_refused():
    step, state = own_step()
    for params, found in (
        ({"w": jnp.ones(2)}, "it lacks 'layer/"),
        (make_params() | {"odd": jnp.ones(2)}, "'odd'"),
    ):
        with raises(ValueError, "params belong to another model", found):
            step(params, state, {"x": np.ones((8, 2))})


def test_states_that_cannot_be_resized_are_refused():
    _, state = own_step()
    with raises(ValueError, "CompensatedState comes from inside a round", "Round.resize"):
        scape_jax.resize_workers(reshaped(state, lambda s: (2, *s)), 2)
    with raises(ValueError, "the field 'h/", "has no axis of workers"):
        scape_jax.resize_workers(one_workers(state), 2)


def test_wire_bytes_before_init_is_refused():
    with raises(ValueError, "wire_bytes needs the parameters' shapes", "init(params)"):
        step_of(SCAPE(axis_name="data")).wire_bytes(1)


def test_nothing_is_compiled_for_a_bad_start(caplog):
    """Beyond the comparison of the parameters' bits, no program at all."""
    step = step_of(scape_jax.scape(1e-3))
    params = step.place(make_params())
    jax.clear_caches()
    with jax.log_compiles(), caplog.at_level("WARNING"):
        with pytest.raises(ValueError):
            step.init(params)
        with pytest.raises(ValueError):
            scape_jax.scape(1e-3, density=2.0)
        with pytest.raises(ValueError):
            step_of(SCAPE(axis_name="data"), axis_name="model")
    assert "Compiling" not in caplog.text
    with jax.log_compiles(), caplog.at_level("WARNING"):
        jax.jit(lambda x: x + 1)(1)
    assert "Compiling" in caplog.text, "the log that this test reads is not written any more"
