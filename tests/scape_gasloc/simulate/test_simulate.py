"""scape_gasloc/simulate against closed forms: times of collectives, bytes of the ledgers, waiting, overlap, wrong input."""

import dataclasses
import doctest
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import gasloc_jax
import scape_jax
from scape_gasloc import simulate as sim
from scape_gasloc.network import _collectives as collectives
from scape_gasloc.simulate import _simulate
from scape_gasloc.simulate._methods import resolve_method, scape_method

PARAMS = {
    "w": jax.ShapeDtypeStruct((300, 4096), jnp.float32),
    "layers": {"v": jax.ShapeDtypeStruct((8, 64, 512), jnp.float32)},
    "scale": jax.ShapeDtypeStruct((777,), jnp.float32),
}
GIGA = sim.Network(upload_bits=8e9)  # 1e9 bytes/s
STEP = sim.Machine(forward_secs=0.1, backward_secs=0.2, update_secs=0.05)
ROUNDS = [name for name, method in sim.METHODS.items() if method.in_rounds]
STEPS = [name for name in sim.METHODS if name not in ROUNDS]


def links(workers, network=GIGA):
    return sim.Links(network, workers)


def secs(collective, on, *arguments):
    return collective(on, np.zeros(on.workers), *arguments)


def close(actual, desired):
    np.testing.assert_allclose(actual, desired, rtol=1e-9, atol=1e-12)


def test_collectives_of_equal_workers_take_their_closed_forms():
    for workers in (1, 3, 1024):
        n, share = 1e9, (workers - 1) / workers
        for collective, argument, wanted in (
            (collectives.ring_all_reduce, n, 2 * share),
            (collectives.ring_reduce_scatter, n, share),
            (collectives.ring_all_gather, n / workers, share),
            (collectives.all_to_all, n / workers, share),
        ):
            on = links(workers)
            close(secs(collective, on, argument).max(), wanted)
            assert on.sent_bytes.sum() == pytest.approx(on.received_bytes.sum(), rel=1e-12)


@pytest.mark.parametrize("changes", [{}, {"upload_latency_secs": 0.25}], ids=str)
def test_equal_phases_multiplied_are_the_phases_followed(changes):
    """Workers that begin together have one phase followed; the slow way is that of links that are not all equal."""
    network = dataclasses.replace(GIGA, **changes)
    for collective in (collectives.ring_all_reduce, collectives.ring_all_gather, collectives.all_to_all):
        fast, slow = links(3, network), links(3, network)
        slow.alike = False
        ready = np.full(3, 3.0)
        close(collective(fast, ready, 1e9), collective(slow, ready, 1e9))
        for name in ("sent_bytes", "received_bytes", "own_secs"):
            close(getattr(fast, name), getattr(slow, name))


def test_latency_comes_once_a_phase():
    on = links(4, dataclasses.replace(GIGA, upload_latency_secs=0.75))
    close(secs(collectives.ring_all_reduce, on, 1e9), 6 * (0.25 + 0.75))  # six phases of a quarter


def test_a_slow_link_slows_a_ring_by_its_factor_and_leaves_other_pairs_alone():
    slow = dataclasses.replace(GIGA, upload_bits=(8e9, 8e9, 8e9, 8e8))
    on = links(4, slow)
    close(secs(collectives.ring_all_reduce, on, 1e9)[3], 15.0)
    close(
        links(4, slow).phase(np.zeros(4), np.arange(4), np.array([1, 0, 3, 2]), 1e9), [1.0, 1.0, 10.0, 10.0]
    )


@pytest.mark.parametrize("name", [*STEPS, scape_method("sharded", 0.1, sharded=True)], ids=str)
def test_bytes_of_a_step_match_wire_bytes(name):
    for workers in (1, 3):
        run = sim.simulate(name, PARAMS, workers, GIGA, STEP, repeats=1)
        wire = resolve_method(name).optimizer.wire(PARAMS, num_workers=workers, step=None)
        for passed in (run.sent_bytes, run.received_bytes):
            assert [round(x) for x in passed] == [wire.total_bytes] * workers
        found = sim.predict(name, PARAMS, workers, GIGA, STEP)
        assert found.sent_bytes == wire.total_bytes


@pytest.mark.parametrize("workers", [4, 5])
@pytest.mark.parametrize("name", ROUNDS)
def test_bytes_of_a_round_match_the_closed_form(name, workers):
    """An odd worker rests in random pairs: the closed form is that of the busiest."""
    run = sim.simulate(name, PARAMS, workers, GIGA, STEP, local_steps=3, repeats=1)
    method = sim.METHODS[name]
    if method.fragments == 1:
        wanted = method.optimizer.bytes_per_round(PARAMS, workers)
    else:
        local = gasloc_jax.make_local_step(lambda p, b: jnp.float32(0), method.optimizer)
        mesh = gasloc_jax.make_mesh(workers, devices=jax.devices()[:workers])
        wanted = gasloc_jax.make_round(local, method.optimizer, mesh, fragments=4).wire_bytes(PARAMS)
    assert round(run.sent_bytes.max()) == round(run.received_bytes.max()) == wanted
    idle = 1 if "1peer" in name and workers % 2 else 0
    assert [round(x) for x in sorted(run.sent_bytes)] == [0] * idle + [wanted] * (workers - idle)
    assert sim.predict(name, PARAMS, workers, GIGA, STEP, local_steps=3).sent_bytes == wanted / 3


def test_one_worker_only_computes():
    for name in sim.METHODS:
        found = sim.predict(name, PARAMS, 1, GIGA, STEP)
        assert (found.exposed_secs, found.sent_bytes) == (0.0, 0.0)
        assert found.step_secs == pytest.approx(0.35)


def test_the_masks_hide_behind_the_compute():
    """What is left of a gather is what takes longer than forward and backward."""
    wire = scape_jax.wire_bytes(PARAMS, num_workers=4, density=0.01, rule="paper", codec="bitmap")
    network = sim.Network(upload_bits=8e4)  # seconds, so that nothing is lost in rounding
    gather, reduce = wire.mask_bytes / 1e4, (wire.total_bytes - wire.mask_bytes) / 1e4
    for compute in (0.5 * gather, 2 * gather):
        machine = sim.Machine(backward_secs=compute)
        beside = sim.predict("scape_d0.01_bitmap", PARAMS, 4, network, machine)
        before = sim.predict(
            "scape_d0.01_bitmap", PARAMS, 4, network, dataclasses.replace(machine, overlap=False)
        )
        close(beside.exposed_secs, reduce + max(0.0, gather - compute))
        close(before.exposed_secs - beside.exposed_secs, min(gather, compute))


def test_a_delay_hides_the_exchange_behind_the_first_steps():
    size = 4 * sum(math.prod(x.shape) for x in jax.tree.leaves(PARAMS))
    network = sim.Network(upload_bits=8.0 * size)  # an exchange with one peer takes a second
    machine = sim.Machine(backward_secs=0.25)
    for delay, left in ((0, 1.0), (1, 0.75), (3, 0.25), (4, 0.0), (6, 0.0)):
        found = sim.predict("gasloc_1peer", PARAMS, 4, network, machine, local_steps=8, delay=delay)
        close(found.exposed_secs * 8, left)


def test_rounds_meet_over_the_graphs_of_the_library():
    """Worker 3 is slow to compute: only whom it meets waits, in the first round its peer alone."""
    machine = sim.Machine(backward_secs=(1.0, 1.0, 1.0, 5.0))
    run = sim.simulate("gasloc_1peer", PARAMS, 4, GIGA, machine, local_steps=2, repeats=2)
    pool = sim.METHODS["gasloc_1peer"].optimizer.pool(4)
    message = (
        pool.bytes_per_round(
            sum(math.prod(x.shape) for x in jax.tree.leaves(PARAMS)), gasloc_jax.make_payload(None)
        )
        / 1e9
    )
    ends, compute = np.zeros(4), np.array([2.0, 2.0, 2.0, 10.0])
    for number in range(2):
        ready = ends + compute
        partner = dict(pool.graph(number).messages[0])
        ends = np.array([max(ready[i], ready[partner[i]]) + message for i in range(4)])
        close(run.ends[number], ends)
    fast = partner_of_3 = dict(pool.graph(0).messages[0])[3]
    one = sim.simulate("gasloc_1peer", PARAMS, 4, GIGA, machine, local_steps=2, repeats=1)
    close(one.idle_secs[partner_of_3], 8.0)
    close(np.delete(one.idle_secs, fast), 0.0)
    all_wait = sim.simulate("diloco", PARAMS, 4, GIGA, machine, local_steps=2, repeats=1)
    close(all_wait.idle_secs[:3], 8.0)


@pytest.mark.parametrize("name", ["scape_d0.1_index", "diloco", "gasloc_2peer"])
def test_timeline_matches_the_simulated_run(name):
    """Segments of a worker's own follow one another without a hole, and add up to what is told."""
    machine = dataclasses.replace(STEP, backward_secs=(0.2, 0.4, 0.2), outer_secs=0.01)
    run = sim.simulate(
        name, PARAMS, 3, dataclasses.replace(GIGA, upload_bits=8e7), machine, repeats=3, record=True
    )
    for worker in range(3):
        own = [s for s in run.timeline if s.worker == worker and s.kind != "beside"]
        assert own[0].start == 0.0
        close([s.start for s in own[1:]], [s.end for s in own[:-1]])
        close(own[-1].end, run.ends[-1, worker])
        spent = lambda *kinds: sum(s.end - s.start for s in own if s.kind in kinds)  # noqa: B023, E731
        close(spent("wait"), run.idle_secs[worker])
        close(spent("wait", "exchange"), run.exposed_secs[worker])
        assert spent("wait") > 0 or worker == 1


def test_the_examples_print_what_they_say():
    found = doctest.testmod(_simulate)
    assert found.failed == 0 and found.attempted >= 10


rates = st.floats(1e3, 1e12)


@settings(max_examples=30)
@given(
    st.lists(rates, min_size=2, max_size=6),
    st.data(),
    st.sampled_from(["adams", "scape_d0.1_index", "gasloc_1peer"]),
)
def test_more_bandwidth_is_never_slower(bits, data, name):
    faster = tuple(b * data.draw(st.floats(1.0, 100.0)) for b in bits)
    machine = dataclasses.replace(STEP, backward_secs=tuple(data.draw(st.floats(0.0, 2.0)) for _ in bits))
    ends = [
        sim.simulate(
            name, PARAMS, len(bits), sim.Network(upload_bits=b), machine, local_steps=2, repeats=3
        ).ends
        for b in (tuple(bits), faster)
    ]
    assert (ends[1] <= ends[0] * (1 + 1e-12)).all()


def cell(name, workers=4, **changes):
    sent = sim.exchange_of(sim.METHODS[name], PARAMS, workers).sent_bytes
    found = dict(
        method=name, bandwidth=1e8, compute_secs=0.3, update_secs=0.1, bytes_per_step=sent, step_secs=1.0
    )
    return found | changes


def test_cells_are_compared_with_their_own_compute_and_link():
    dense, with_headers = cell("adams"), 9014 / 8948
    exact = 0.4 + 8 * dense["bytes_per_step"] / 1e8 * with_headers
    cells = [dense | {"step_secs": exact / 1.1, "kernel": "any"}, dense | {"bandwidth": 1e9}]
    row, faster = sim.compare(cells, PARAMS, 4)
    assert row.predicted_secs == pytest.approx(exact) and row.error == pytest.approx(0.1)
    assert faster.predicted_secs == pytest.approx(0.4 + (exact - 0.4) / 10)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: sim.predict("scape_d0.1_idnex", PARAMS, 4, GIGA, STEP), "Did you mean 'scape_d0.1_index'"),
        (lambda: sim.predict("adams", PARAMS, 0, GIGA, STEP), "workers must be a whole number >= 1, got 0"),
        (lambda: sim.predict("adams", PARAMS, 4, GIGA, STEP, delay=1), "delay must be 0 for adams"),
        (lambda: sim.predict("diloco", PARAMS, 4, GIGA, STEP, local_steps=[1, 2]), "one for each of 4 workers"),
        (lambda: sim.predict("diloco", PARAMS, 4, GIGA, STEP, local_steps=0), "local_steps must be"),
        (lambda: sim.predict("diloco", PARAMS, 4, GIGA, STEP, local_steps=3, delay=3), "fewest local steps = 3"),
        (lambda: sim.simulate("adams", PARAMS, 4, GIGA, STEP, repeats=0), "repeats must be at least 1"),
        (lambda: sim.Network(upload_bits=0.0), "upload_bits must be finite and > 0, got 0.0"),
        (lambda: sim.Network(upload_bits=(1.0, math.nan)), "upload_bits must be finite"),
        (lambda: sim.Network(upload_bits=1.0, upload_latency_secs=-1.0), ">= 0, got -1.0"),
        (lambda: sim.Network(upload_bits=1.0, payload_fraction=1.5), r"payload_fraction must be in \(0, 1\]"),
        (lambda: sim.Machine(update_secs=-1.0), "update_secs must be finite and >= 0"),
        (lambda: links(3, sim.Network(upload_bits=(1.0, 2.0))), "each of 3 workers, got 2 numbers"),
        (lambda: sim.compare([{"method": "adams"}], PARAMS, 4), "lacks bandwidth, step_secs"),
        (lambda: sim.compare([cell("adams", step_secs=0.0)], PARAMS, 4), "step_secs of a cell must be"),
        (lambda: sim.compare([cell("adams", bytes_per_step=9e9)], PARAMS, 4), "parameters and workers that were"),
    ],
)  # fmt: skip
def test_invalid_arguments_are_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call()
