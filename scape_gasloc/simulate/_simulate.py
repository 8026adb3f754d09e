"""Predicts the time of a step or round before it runs, for any method, number of workers, links and machines.

    from scape_gasloc import simulate
    network = simulate.Network(upload_bits=1e8)
    machine = simulate.Machine(forward_secs=0.1, backward_secs=0.2, update_secs=0.01)
    prediction = simulate.predict("scape_d0.01_index", params, 64, network, machine)

Every message is followed over its sender's and its receiver's link (scape_gasloc/network). Workers that differ are
followed one by one, which shows how long each waits for others (_timeline.py). Bytes are the libraries' closed forms
(_methods.py). `compare` checks all this against measurements; scape-gasloc plan prints it before a run.
"""

import dataclasses
import math
import numbers
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from _scape_common.typing import Params
from scape_gasloc.launch._network_namespaces import MTU_BYTES
from scape_gasloc.network._links import Links, Machine, Network, tcp_share
from scape_gasloc.simulate._methods import ROUNDS, Method, exchange_of, resolve_method
from scape_gasloc.simulate._timeline import Run, run_rounds, run_steps

_STEPS = 3  # to simulate by default: the first one includes the start, the others show the long run


@dataclasses.dataclass(frozen=True)
class Prediction:
    """Holds the mean time and bytes of one inner step. For a method in rounds, they are the step's share of a round.

    Attributes:
      local_steps: inner steps between two exchanges.
      compute_secs: forward and backward pass.
      exposed_secs: communication and waiting that no computation hides.
      update_secs: the optimizer, and in rounds the outer one.
      sent_bytes: what a worker sends, computed analytically.
      idle_share: float64 (W,), the share of each worker's time in which it neither computes nor moves its bytes as fast as
        its own links could.
    """

    method: str
    workers: int
    local_steps: float
    compute_secs: float
    exposed_secs: float
    update_secs: float
    sent_bytes: float
    idle_share: np.ndarray = dataclasses.field(repr=False, compare=False)

    @property
    def step_secs(self) -> float:
        return self.compute_secs + self.exposed_secs + self.update_secs


def simulate(
    method: str | Method,
    params: Params,
    workers: int,
    network: Network,
    machine: Machine,
    *,
    local_steps: int | Sequence[int] = 10,
    delay: int = 0,
    repeats: int | None = None,
    record: bool = False,
) -> Run:
    """Simulates steps or rounds of a method, in which all workers start at the same time.

    Args:
      method: a name in `METHODS`, or a user-defined Method.
      params: parameters or their ShapeDtypeStructs.
      network, machine: each value holds for all workers, or is a tuple with one value for each.
      local_steps: H of a method in rounds, or H_i of each worker.
      delay: D of a method in rounds: the exchange runs during the next round's first D steps.
      repeats: steps or rounds to simulate; the default is 3 steps or 16 rounds.
      record: also record what each worker did when, for a picture.

    Raises:
      ValueError: the method is unknown, or a number is out of range.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> from scape_gasloc.simulate import Machine, Network, simulate
      >>> params = {"w": jax.ShapeDtypeStruct((1000, 1000), jnp.float32)}
      >>> run = simulate("adams", params, 4, Network(upload_bits=1e8), Machine(backward_secs=0.1))
      >>> round(run.secs, 3)  # 0.1 s and 1.5 * 32 Mbit
      0.58
    """
    method = resolve_method(method)
    if isinstance(workers, bool) or not isinstance(workers, int) or workers < 1:
        raise ValueError(f"workers must be a whole number >= 1, got {workers!r}. One worker sends nothing.")
    if repeats is None:
        repeats = ROUNDS if method.in_rounds else _STEPS
    if repeats < 1:
        raise ValueError(f"repeats must be at least 1, got {repeats}. None chooses it automatically.")
    links, exchange = Links(network, workers), exchange_of(method, params, workers)
    if delay and not method.in_rounds:
        raise ValueError(f"delay must be 0 for {method.name}, which exchanges in every step, got {delay}.")
    if not method.in_rounds:
        return run_steps(links, machine, exchange, repeats, record=record)
    steps = [local_steps] * workers if isinstance(local_steps, int) else list(local_steps)
    if len(steps) != workers or min(steps) < 1:
        raise ValueError(
            f"local_steps must be a whole number >= 1, or one for each of {workers} workers, got {local_steps}. 4 to 30 "
            "are usual."
        )
    if not 0 <= delay < min(steps):
        raise ValueError(
            f"delay must be in [0, fewest local steps = {min(steps)}), got {delay}. Use 0 to wait for the exchange."
        )
    return run_rounds(links, machine, exchange, steps, repeats, delay=delay, record=record)


def predict(
    method: str | Method,
    params: Params,
    workers: int,
    network: Network,
    machine: Machine,
    *,
    local_steps: int | Sequence[int] = 10,
    delay: int = 0,
) -> Prediction:
    """Predicts seconds and bytes of a step in the long run; takes the arguments of `simulate`.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> from scape_gasloc.simulate import Machine, Network, predict
      >>> params = {"w": jax.ShapeDtypeStruct((1000, 1000), jnp.float32)}
      >>> step = predict("gasloc_1peer", params, 4, Network(upload_bits=1e8), Machine(backward_secs=0.1), local_steps=4)
      >>> round(step.exposed_secs, 3), step.sent_bytes  # 32 Mbit in four steps
      (0.08, 1000000.0)
    """
    method = resolve_method(method)
    run = simulate(method, params, workers, network, machine, local_steps=local_steps, delay=delay)
    steps = float(np.mean(local_steps)) if method.in_rounds else 1.0
    steps_taken = len(run.ends) * steps
    compute, update = (float(x.mean()) / steps_taken for x in (run.compute_secs, run.update_secs))
    secs = run.secs / steps
    exposed = secs - compute - update
    if abs(exposed) < 1e-12 * secs:  # a rounding error
        exposed = 0.0
    sent = run.exchange_bytes / steps
    return Prediction(method.name, workers, steps, compute, exposed, update, sent, run.idle_share)


@dataclasses.dataclass(frozen=True)
class Comparison:
    """Pairs the measured time of a step or round with its prediction."""

    method: str
    bandwidth: float
    predicted_secs: float
    measured_secs: float

    @property
    def error(self) -> float:
        """Returns the relative error, which is positive if the prediction is too slow."""
        return self.predicted_secs / self.measured_secs - 1.0


_CELL = ("method", "bandwidth", "step_secs", "compute_secs", "update_secs", "bytes_per_step")


def compare(cells: Iterable[Mapping[str, Any]], params: Params, workers: int) -> list[Comparison]:
    """Compares the step times of scripts/bench/comm.py with predicted ones, for a model with these `params`.

    Only communication is predicted, as gloo's over the links of scape-gasloc launch. The other times come from the cell,
    which has the keys of `_CELL`. Raises ValueError if it lacks one, or if its bytes do not fit its method.
    """
    rows = []
    for cell in map(_check_cell, cells):
        method, bandwidth = resolve_method(str(cell["method"])), float(cell["bandwidth"])
        sent_bytes = exchange_of(method, params, workers).sent_bytes
        steps = _steps_per_exchange(method, sent_bytes, cell["bytes_per_step"])
        network = Network(upload_bits=bandwidth, payload_fraction=tcp_share(MTU_BYTES))
        # The update is the difference of two measurements: noise may make a short one negative.
        compute, update = float(cell["compute_secs"]), float(cell["update_secs"])
        machine = Machine(
            backward_secs=compute + min(0.0, update), update_secs=max(0.0, update), overlap=False
        )
        secs = simulate(method, params, workers, network, machine, local_steps=steps).secs / steps
        rows.append(Comparison(method.name, bandwidth, secs, float(cell["step_secs"])))
    return rows


def _check_cell(cell: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a measurement, or raises ValueError unless it has all its numbers."""
    if missing := ", ".join(key for key in _CELL if key not in cell):
        raise ValueError(
            f"the measurement {dict(cell)} lacks {missing}. Give each one the keys {', '.join(_CELL)}."
        )
    for key in _CELL[1:]:
        if isinstance(cell[key], bool) or not isinstance(cell[key], numbers.Real):
            raise ValueError(f"{key} of a cell must be a number, got {cell[key]!r}: {dict(cell)}.")
    if not 0 < cell["step_secs"] < math.inf:
        raise ValueError(
            f"step_secs of a cell must be finite and > 0, got {cell['step_secs']}: {dict(cell)}."
        )
    return cell


def _steps_per_exchange(method: Method, sent_bytes: int, measured_bytes: float) -> int:
    """Returns how many steps of a measurement share one exchange, by comparing an exchange's bytes with the measured ones.

    That is 1 if the measurement is of a whole round or of a step without rounds, and the local steps if it is per inner
    step.
    """
    ratio = sent_bytes / measured_bytes if measured_bytes > 0 else 1.0
    if round(ratio) < 1 or abs(ratio / round(ratio) - 1) > 0.1:  # not within a tenth of a whole number
        raise ValueError(
            f"{method.name} sends {sent_bytes:,} bytes per exchange, which is not a multiple of the measured "
            f"bytes_per_step, {measured_bytes:,.0f}. Give the parameters and workers that were measured."
        )
    return round(ratio)
