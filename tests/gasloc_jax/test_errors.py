"""Wrong input to gasloc_jax. Each row is an error and the call that raises it, before the first compile.

An error says what must hold, what was given and what to do. ".." in a row stands for any text.
"""

import functools
import re
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding, PartitionSpec

import gasloc_jax as gj
from tests.gasloc_jax.side_by_side import make_batches, make_mesh, make_params
from tests.scape_jax.test_errors import never_traced

WORKERS, HELD = 4, 3  # and the steps that batches are for
NAN, INF = float("nan"), float("inf")


def raises(kind: type[Exception], text: str) -> Any:
    return pytest.raises(kind, match="(?s)" + ".*".join(re.escape(part) for part in text.split(" .. ")))


def rows(table: dict[str, Callable]) -> Any:
    return pytest.mark.parametrize(("text", "call"), table.items(), ids=[text[:60] for text in table])


def round_of(outer: Any = None, num_workers: int = WORKERS, inner: Any = None, **options: Any) -> gj.Round:
    step = gj.make_local_step(never_traced, inner or optax.sgd(0.1))
    return gj.make_round(step, outer or gj.gasloc(axis_name="worker"), make_mesh(num_workers), **options)


@functools.cache
def started(**options: Any) -> tuple[gj.Round, gj.RoundState]:
    """An error leaves the state as it is, so that one serves many tests."""
    round = round_of(**options)
    return round, round.init(make_params())


def run(steps: Any = 2, change: Any = lambda batches: batches, **options: Any) -> None:
    round, state = started(**options)
    round(state, change(make_batches(WORKERS, HELD)), steps)


@rows({
    "learning_rate must be a finite number >= 0, got -0.1. Typical: 0.7.": lambda: gj.diloco(-0.1),
    "learning_rate must be a finite number >= 0, got nan": lambda: gj.nesterov_gossip(NAN),
    "learning_rate must be a finite number >= 0, got inf": lambda: gj.noloco(INF),
    "learning_rate must be a finite number >= 0, got '0.7'": lambda: gj.diloco("0.7"),
    "learning_rate must be a finite number >= 0, got True": lambda: gj.diloco(True),
    "pull must be a finite number >= 0, got -1.0. Typical: 0.7.": lambda: gj.noloco(pull=-1.0),
    "pull must be a finite number >= 0, got None. Typical: 0.7.": lambda: gj.noloco(pull=None),
    "gamma must be in [0, 1), got 1.0. Use 0 for none; typical": lambda: gj.nesterov_gossip(gamma=1.0),
    "momentum must be in [0, 1), got -0.1": lambda: gj.noloco(momentum=-0.1),
    "momentum must be one of ('mixed', 'local'), got 'both'. Use 'mixed'": lambda: gj.nesterov_gossip(momentum="both"),
    "payload_dtype must be jnp.float32, jnp.bfloat16, jnp.int8, .. got dtype('float16'). Use one":
        lambda: gj.gasloc(payload_dtype="float16"),
    "payload_dtype must be jnp.float32, .. got 'fp8'. Use one": lambda: gj.gasloc(payload_dtype="fp8"),
    "payload_block_size 64 cannot change a codec":
        lambda: gj.diloco(payload_dtype=gj.make_payload("int4"), payload_block_size=64),
    "payload_block_size must be a whole number >= 1, got 0. Typical: 256.": lambda: gj.gasloc(payload_block_size=0),
    "payload_dtype int2 is too coarse .. with random_pairs .. gasloc_jax.diloco":
        lambda: gj.gasloc(payload_dtype="int2"),
    "payload_dtype int2 is too coarse .. with complete":
        lambda: gj.noloco(payload_dtype="int2", topology=gj.complete()),
    "axis_name must name an axis .. got 'worker', which is not bound here. .. gasloc_jax.make_round":
        lambda: gj.gasloc(axis_name="worker").init(make_params()),
    "the outer step needs the round's anchor: call update(anchor - local, state, anchor)":
        lambda: gj.gasloc().update({"w": jnp.ones(3)}, gj.gasloc().init({"w": jnp.ones(3)})),
    "state differs from what init makes for this worker's .. embedding' has shape (9, 3) and not (7, 3)":
        lambda: gj.gasloc().update(make_params(), gj.gasloc().init(other_model()), make_params()),
    "num_workers must be a whole number >= 1, got 0": lambda: gj.make_mesh(0),
    "island_size must divide the 8 devices, got 3. Use a divisor of 8.": lambda: gj.make_mesh(2, 3),
    "num_workers * island_size must be the number of devices, 8, got 3 * 2.": lambda: gj.make_mesh(3, 2),
    "axis_name must name the workers' axis of the mesh, got 'workers'; the mesh has ('worker',)":
        lambda: round_of(axis_name="workers"),
    "axis_name of the outer optimizer must be 'worker' on this mesh, got None": lambda: round_of(gj.gasloc()),
    "island_axis of the outer optimizer must be None on this mesh, got 'data'":
        lambda: round_of(gj.gasloc(axis_name="worker", island_axis="data")),
    "fragments must be a whole number >= 1, got 0. 1 exchanges the whole": lambda: round_of(fragments=0),
    "fragments must be a whole number >= 1, got 1.5": lambda: round_of(fragments=1.5),
    "delay must be a whole number >= 0, got -1. 0 applies": lambda: round_of(delay=-1),
    "drift_weight must be one of ('uniform', 'steps'), got 'both'": lambda: round_of(drift_weight="both"),
    "reference_steps must be a whole number >= 1, got None": lambda: round_of(drift_weight="steps"),
    "drift_weight='steps' does not work with fragments or a delay .. fragments=1 and delay=0":
        lambda: round_of(drift_weight="steps", reference_steps=3, delay=1),
})  # fmt: skip
def test_invalid_settings_are_refused(text, call):
    with raises(ValueError, text):
        call()


@rows({
    "got 'random_pairs'. Write topology=gasloc_jax.random_pairs()": "random_pairs",
    "got 'worker'. Write topology=gasloc_jax.random_pairs()": "worker",
    "got the function ring. Write topology=gasloc_jax.ring()": gj.ring,
    "got the function mixing_matrix. Write topology=gasloc_jax.mixing_matrix(your matrix)": gj.mixing_matrix,
    "got [[1.0], [0.5, 0.5]]. Write topology=gasloc_jax.mixing_matrix(your matrix)": [[1.0], [0.5, 0.5]],
    "got array([[1., 0.], .. Write topology=gasloc_jax.mixing_matrix(your matrix)": np.eye(2),
    "got Pool( .. Write topology=gasloc_jax.random_pairs()": gj.ring().build(3),
})  # fmt: skip
def test_topology_of_another_type_is_refused(text, call):
    with raises(TypeError, "topology must be a gasloc_jax.Topology, " + text):
        gj.gasloc(topology=call)


@rows({
    "got 0.7.": 0.7,
    "got 'sgd'.": "sgd",
    "got sgd, uncalled.": optax.sgd,
})  # fmt: skip
def test_outer_of_another_type_is_refused(text, call):
    with raises(TypeError, f"outer must be an optax transformation, {text} Write outer=optax.sgd(0.95"):
        gj.gasloc(call)
    with raises(TypeError, f"outer must be an optax transformation, {text} Write outer=gasloc_jax.gasloc("):
        round_of(call)


def test_mixing_matrix_of_another_size_is_refused():
    """An error where W is first known; behind a wrapper of optax, which hides the topology, before the first round."""
    outer = gj.gasloc(topology=gj.mixing_matrix(np.full((3, 3), 1 / 3)), axis_name="worker")
    text = "must have a row for each worker, got 3 rows for 4 workers. Give a matrix"
    with raises(ValueError, text):
        round_of(outer)
    wrapped = round_of(optax.chain(outer))
    with raises(ValueError, text):
        wrapped.init(make_params())


def other_model() -> dict[str, np.ndarray]:
    return make_params() | {"embedding": np.ones((9, 3), np.float32)}


def with_one(bad: float) -> dict[str, np.ndarray]:
    params = make_params()
    params["layers/kernel"][2, 1, 4] = bad
    return params


@rows({
    "4 fragments are more than .. 3 layers of 'layers/bias'. Use fragments <= 3":
        lambda: round_of(fragments=4).init(make_params()),
    "'layers/kernel' contains NaN or infinity. Check":
        lambda: round_of().init(with_one(NAN)),
    "contains NaN or infinity": lambda: round_of().init(with_one(-INF)),
})  # fmt: skip
def test_invalid_parameters_are_refused(text, call):
    with raises(ValueError, text):
        call()


@pytest.mark.parametrize("make", [gj.gasloc, gj.nesterov_gossip, gj.noloco, round_of])
def test_parameters_that_are_not_floats_are_refused(make):
    with raises(TypeError, "must be floating-point, got int32 in 'step'. Leave it out"):
        make().init({"w": jnp.ones(2), "step": jnp.zeros((), jnp.int32)})


def test_workers_that_start_from_different_weights_are_refused():
    """Copies on the devices that call themselves one array, as a user's own broken initialisation leaves them."""
    round = round_of()
    whole = NamedSharding(round.mesh, PartitionSpec())
    params = jax.tree.map(lambda x: jax.device_put(x, whole), make_params())
    odd = make_params()["embedding"]
    copies = [
        jax.device_put(odd + (0.5 if n == 2 else 0.0), device)
        for n, device in enumerate(round.mesh.devices.flat)
    ]
    round.init(params)  # equal copies are fine
    params["embedding"] = jax.make_array_from_single_device_arrays(odd.shape, whole, copies)
    with raises(
        ValueError, "start from the same parameters .. 'embedding' of worker(s) [2] .. from one seed"
    ):
        round.init(params)


@rows({
    "this round has 4 workers .. shape (8,) .. round.init(":
        lambda: round_of(num_workers=8).abstract_state(make_params()),
    "other optimizers or another model .. 'inner/0/count' is unexpected":
        lambda: round_of(inner=optax.adam(0.1)).abstract_state(make_params()),
    "other optimizers or another model .. it lacks 'outer/outer/":
        lambda: round_of(gj.noloco(axis_name="worker")).abstract_state(make_params()),
    "this round was initialized with .. 'embedding' has shape (9, 3) and not (7, 3)":
        lambda: round_of().abstract_state(other_model()),
    "takes the RoundState .. not a tuple": lambda: round_of().abstract_state(make_params()).inner,
    "'embedding' has shape (7, 3), without a leading axis for its 4 workers":
        lambda: round_of().abstract_state(make_params())._replace(params=make_params()),
})  # fmt: skip
def test_state_of_another_round_is_refused(text, call):
    round, other, batches = round_of(), call(), make_batches(WORKERS, HELD)
    round.abstract_state(make_params())
    for use in (
        lambda: round(other, batches, 2),
        lambda: round.local(other, batches, 2),
        lambda: round.exchange(other),
        lambda: round.lower(other, batches),
        lambda: round.mean_params(other),
        lambda: round.worker_params(other, 0),
        lambda: round.consensus_distance(other),
    ):
        with raises(ValueError, text):
            use()
    if "this round has 4 workers" not in text:  # to convert these is what resize is for
        with pytest.raises(ValueError):
            round.resize(other)


@pytest.mark.parametrize("worker", [4, -1, 1.5, True, None])
def test_worker_index_out_of_range_is_refused(worker):
    round, state = started()
    with raises(ValueError, f"worker must be in 0..3, got {worker!r}. Count from 0"):
        round.worker_params(state, worker)


@pytest.mark.parametrize(("delay", "first", "second"), [(0, "local", "exchange"), (1, "exchange", "local")])
def test_halves_out_of_turn_are_refused(delay, first, second):
    """Twice the first half would silently drop what the first time did."""
    step = gj.LocalStep(lambda params: (), lambda params, state, batch: (params, state, {}))
    round = gj.make_round(step, gj.gasloc(axis_name="worker"), make_mesh(2), delay=delay)
    batches = np.ones((2, 2), np.float32)
    halves = {"local": lambda s: round.local(s, batches, 2)[0], "exchange": round.exchange}
    state = round.init({"w": jnp.ones(2)})
    turn = f"halves of this round are {first} and then {second}, but this state is from"
    with raises(ValueError, turn + " before the first. Call each once"):
        halves[second](state)
    state = halves[first](state)
    for call in (halves[first], lambda s: round(s, batches, 2)):
        with raises(ValueError, turn + " after the first"):
            call(state)
    halves[second](state)


@rows({
    "local_steps must be a whole number >= 1, got 0. Every worker takes at least one": lambda: run(0),
    "local_steps must be a whole number >= 1, got 1.5": lambda: run(1.5),
    "local_steps must be a whole number >= 1, got -2": lambda: run([1, 2, -2, 3]),
    "one for each of the 4 workers, got 3 numbers. Give each worker its own": lambda: run([1, 2, 3]),
    "local_steps is 4, but the batches hold only 3 steps. Give more": lambda: run([1, 2, 3, 4]),
    "local_steps must be above the delay of 2 steps, got 2. Use a smaller": lambda: run([3, 3, 2, 3], delay=2),
    "local_steps must be 1 for this outer optimizer, got 2. For more use local_dadam":
        lambda: run(2, outer=gj.dadam(axis_name="worker")),
    "(workers, steps, batch, ...) with 4 workers, got shape (2, 3, 2) in 'scale'. Stack":
        lambda: run(change=lambda b: b | {"scale": b["scale"][:2]}),
    "with 4 workers, got shape () in 'scale'": lambda: run(change=lambda b: b | {"scale": np.float32(1)}),
    "all leaves of batches must hold equally many steps, got .. 'scale': 2} .. Cut or pad":
        lambda: run(change=lambda b: b | {"scale": b["scale"][:, :2]}),
})  # fmt: skip
def test_invalid_steps_and_batches_are_refused(text, call):
    """A worker with fewer batches than steps is an error, not a wait."""
    with raises(ValueError, text):
        call()


@pytest.mark.parametrize(
    ("kind", "text", "step"),
    [
        (
            TypeError,
            "keep shapes and dtypes of its parameters, but 'w' went from float32[2] to bfloat16[2]. Cast",
            lambda p, s, b: ({"w": p["w"].astype(jnp.bfloat16)}, s, {}),
        ),
        (
            TypeError,
            "keep shapes and dtypes of its inner state .. float32[2] to float32[1]",
            lambda p, s, b: (p, s[:1], {}),
        ),
        (TypeError, "keep the structure of its inner state", lambda p, s, b: (p, (s, s), {})),
        (
            ValueError,
            "metrics of a local step must be scalars, got shape (2,) for 'loss'. Take its mean",
            lambda p, s, b: (p, s, {"loss": p["w"]}),
        ),
    ],
)
def test_local_steps_that_change_their_trees_are_refused(kind, text, step):
    local_step = gj.LocalStep(lambda params: jnp.zeros(2), step)
    round = gj.make_round(local_step, gj.gasloc(axis_name="worker"), make_mesh(2))
    with raises(kind, text):
        round(round.init({"w": jnp.ones(2)}), np.ones((2, 1), np.float32), 1)
