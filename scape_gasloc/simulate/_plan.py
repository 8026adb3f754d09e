"""Plans a run: the time of a step by its method and by alternatives, which of them to take, and how they scale."""

import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import jax.numpy as jnp
import numpy as np

from scape_gasloc import models
from scape_gasloc.config import Config, OptimizerConfig
from scape_gasloc.network._links import Machine, Network
from scape_gasloc.report._units import amount
from scape_gasloc.simulate._methods import METHODS, Method, compressed_method, scape_method
from scape_gasloc.simulate._simulate import Prediction, predict
from scape_gasloc.train import _hardware
from scape_gasloc.train._hardware import Device, update_secs
from scape_gasloc.train.optimizers import make_optimizer
from scape_gasloc.train.outer import make_outer

DENSE = METHODS["adams"]  # the others are compared with it
TOLERATED = 0.1  # share of exposed communication in a step below which there is little left to gain
MAX_WORKERS = 16384  # a plan then takes about 20 s, and three times as long for twice as many
_HOME_BITS = 1e9  # a second, up to which links may be those of homes
CURVES = ("adams", "adams_bf16", "scape_d0.1", "scape_d0.01", "gasloc_1peer", "diloco")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """Predicts the step times of a planned run from its settings, network and devices.

    The mesh settings in `config` are ignored. `token_secs` is one worker's forward and backward time per token. `device` is
    used to estimate the update, and is None if `token_secs` includes it. `local_steps` is H of the methods in rounds.
    """

    config: Config
    workers: int
    network: Network
    token_secs: float
    device: Device | None = None
    local_steps: int = 30

    def tokens(self, workers: int | None = None) -> float:
        """Returns the tokens per worker and step."""
        return self.config.tokens_per_step / (workers or self.workers)

    def machine(self, optimizer: str, tokens: float) -> Machine:
        """Returns a worker's compute times for this optimizer and this many tokens per step."""
        secs, parameters = tokens * self.token_secs, models.num_params(self.config.model.build())
        update = outer = 0.0
        if self.device is not None:
            update, outer = (update_secs(self.device, name, parameters) for name in (optimizer, "outer"))
        forward, backward = secs / 3, secs * 2 / 3
        return Machine(forward_secs=forward, backward_secs=backward, update_secs=update, outer_secs=outer)

    def predict(self, method: Method, workers: int | None = None, tokens: float | None = None) -> Prediction:
        """Predicts a step with `workers` workers and `tokens` tokens on each, by default those of the plan."""
        inner = "adamw" if method.in_rounds else method.name.partition("_")[0]
        machine = self.machine(inner, tokens or self.tokens(workers))
        return self._predict_step(method, machine, workers or self.workers)

    def predict_configured(self) -> Prediction:
        """Predicts a step by the method that the settings name."""
        config = self.config
        machine = self.machine(config.optimizer.name, self.tokens())
        if config.optimizer.whiten and self.device is not None:
            whitening = _hardware.whitening_secs(self.device, config.model.build())
            machine = dataclasses.replace(machine, update_secs=cast(float, machine.update_secs) + whitening)
        return self._predict_step(method_from_config(config), machine, self.workers, config.outer.delay)

    def _predict_step(self, method: Method, machine: Machine, workers: int, delay: int = 0) -> Prediction:
        model = self.config.model.build()
        if method.bits and self.device is not None:
            secs = cast(float, machine.update_secs) + _hardware.compression_secs(self.device, model)
            machine = dataclasses.replace(machine, update_secs=secs)
        params, steps = models.abstract_params(model), self.local_steps
        return predict(method, params, workers, self.network, machine, local_steps=steps, delay=delay)

    def curve(
        self, methods: Sequence[Method], workers: Sequence[int], *, strong: bool
    ) -> Iterator[tuple[str, list[Prediction]]]:
        """Yields each method's name and its predictions by worker count, under strong or weak scaling."""
        for method in methods:
            yield method.name, [self.predict(method, w, None if strong else self.tokens()) for w in workers]


def secs_per_token(config: Config, device: Device, utilisation: float) -> float:
    """Returns a worker's forward and backward time per token, at this fraction of its devices' peak FLOP/s."""
    flops = utilisation * device.flops * config.mesh.devices / config.linked_workers
    return _hardware.flops_per_token(config.model.build(), config.data.length) / flops


def method_from_config(config: Config) -> Method:
    """Returns the simulated method that matches a run's settings."""
    if config.outer.name != "none":
        return Method(f"config: {config.outer.name}", lambda: make_outer(config), config.outer.fragments)
    optimizer = config.optimizer
    density = f" d={optimizer.density:g}" if optimizer.has_density else ""
    name = f"config: {optimizer._title}{density}"
    return Method(name, lambda: make_optimizer(config, lambda step: 0.0, "data"), bits=optimizer.bits)


def alternatives(densities: Sequence[float], layers: int = 4) -> list[Method]:
    """Returns the methods to compare, from the most to the least similar to dense training.

    They send narrower numbers, fewer entries, or less often. Signs come before masks, because masks end at a higher loss in
    short runs (docs/benchmarks/loss.md). Methods with more fragments than the model has layers are left out.
    """
    sparse: list[Method] = []
    for density in sorted(densities, reverse=True):
        sparse.append(scape_method(f"scape_d{density:g}", density))
        sparse.append(scape_method(f"scape_d{density:g}_bf16", density, payload_dtype=jnp.bfloat16))
    names = ("diloco", "gasloc_2peer", "gasloc_1peer", "gasloc_1peer_int8", "gasloc_1peer_fragments4")
    rounds = (METHODS[name] for name in names if METHODS[name].fragments <= layers)
    signs = (METHODS[name] for name in ("onebit", "onebit_d0.25"))
    few_bits = (compressed_method(name, bits) for bits in (2, 1) for name in ("adamw", "adams", "muon"))
    dense = METHODS["adamw"], Method("muon", METHODS["adamw"].make), DENSE, METHODS["adams_bf16"]
    return [*dense, *few_bits, *signs, *sparse, *rounds]


def swarm_advice(plan: Plan, step: Prediction) -> list[str]:
    """Describes the upload load on a swarm's only reachable member. Returns [] if the run is unlikely to be a swarm."""
    config, bits = plan.config, float(np.min(plan.network.upload_bits))
    is_likely = config.outer.name == "gasloc" and bits <= _HOME_BITS
    if plan.workers < 3 or not (config.swarm.is_on or is_likely):
        return []
    load = (plan.workers - 1) * step.sent_bytes * step.local_steps
    secs, step_secs = 8 * load / bits, step.compute_secs + step.update_secs
    needed = math.ceil(secs / step_secs)
    remedy = f" Let more members listen, send less, or use --outer.local_steps {needed}."
    return [
        f"In a swarm, the table holds if all members reach each other. If only one listens, it uploads what the other "
        f"{plan.workers - 1} receive: {amount(load)} a round, which takes {secs:,.1f} s beside "
        f"{step_secs * step.local_steps:,.1f} s of local steps." + remedy * (needed > step.local_steps)
    ]


def curve_methods() -> list[Method]:
    """Returns the methods that the scaling curves show."""
    known = {method.name: method for method in alternatives((0.1, 0.01))}
    return [known[name] for name in CURVES]


def recommend(
    rows: Sequence[Prediction], optimizer: OptimizerConfig, has_room: Callable[[str, int], bool]
) -> tuple[Prediction, str]:
    """Returns the best method of docs/choosing.md and the reason. `has_room(name, bits)` tells whether one fits.

    This is the first in its order that spends a tenth of its step or less on exposed communication: later ones have little
    left to save, and differ more from dense training. If there is none, it is the fastest.
    """
    dense = optimizer.name if optimizer.name in ("muon", "adams") else "adamw"
    dense = "adams" if dense == "adamw" and not has_room(dense, 0) else dense
    how = {dense: f"--optimizer.name {dense}" + " --optimizer.bits 0" * bool(optimizer.bits)}
    for bits in (2, 1):
        if has_room(dense, bits):
            how[f"{dense}_{bits}bit"] = f"--optimizer.name {dense} --optimizer.bits {bits}"
    whitened = "--optimizer.bits 0 " * bool(optimizer.bits) + "--optimizer.whiten True"
    whitened += ", as --optimizer.bits would not fit" * (len(how) == 1)
    for name, density in (("onebit", 1), ("onebit_d0.25", 0.25)):
        how[name] = f"--optimizer.name onebit --optimizer.density {density} {whitened}"
    # No other method shards the parameters.
    if optimizer.sharded and any(row.method == "scape_d0.1" for row in rows):
        how = {"scape_d0.1": "--optimizer.density 0.1 --optimizer.whiten True"}
    else:
        how["gasloc_1peer_int8"] = "--outer.name gasloc --outer.payload_dtype int8"
    among = [row for name in how for row in rows if row.method == name]
    share = lambda row: row.exposed_secs / row.step_secs if row.step_secs else 0.0  # noqa: E731
    fastest = min(among, key=lambda row: row.step_secs)
    chosen = next((row for row in among if share(row) <= TOLERATED), fastest)
    first = next(row for row in rows if row.method == dense)
    reason = f"which is {how[chosen.method]}. Communication is {share(first):.0%} of the dense step"
    return chosen, reason if chosen is first else f"{reason} and {share(chosen):.0%} of this one's"


def as_dict(row: Prediction) -> dict[str, Any]:
    """Converts a prediction to plain numbers for JSON."""
    fields = dataclasses.asdict(row) | {"step_secs": row.step_secs}
    del fields["idle_share"]
    return fields
