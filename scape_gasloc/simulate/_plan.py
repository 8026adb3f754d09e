"""Plans a run: the time of a step by its method and by alternatives, and how they scale."""

import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any, cast

from scape_gasloc import models
from scape_gasloc.config import Config
from scape_gasloc.config._outer_optimizer import make_outer
from scape_gasloc.network._links import Machine, Network
from scape_gasloc.simulate._methods import METHODS, Method, compressed_method, scape_method
from scape_gasloc.simulate._simulate import Prediction, predict
from scape_gasloc.train import _hardware
from scape_gasloc.train._hardware import Device, update_secs
from scape_gasloc.train._overlap import exposed_despite_delay, hidden_secs
from scape_gasloc.train.optimizers import make_optimizer, stages_of
from scape_jax.methods import COMPRESS, node_bytes

DENSE = METHODS["adams"]  # the others are compared with it
_COMPRESSION_OVER_PRODUCTS = 2.5  # its time over that of its matrix products, as measured on a CPU
_REMAT = 4 / 3  # a second forward pass
MAX_WORKERS = 16384  # a plan then takes about 20 s, and three times as long for twice as many

CURVES = ("adams", "adams_bf16", "scape_d0.1", "scape_d0.01", "gasloc_1peer", "diloco")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """Predicts the step times of a planned run from its settings, network and devices.

    Attributes:
      workers: overrides the number in `config`.
      token_secs: one worker's forward and backward time per token.
      device: estimates the update; None if `token_secs` includes it.
      local_steps: H of the methods in rounds.
      nodes: whose workers share one link of `network`; None if each worker has its own.
      card: estimates the time of compression, which a worker alone does not spend; None scales `token_secs`.
    """

    config: Config
    workers: int
    network: Network
    token_secs: float
    device: Device | None = None
    local_steps: int = 30
    nodes: int | None = None
    card: Device | None = None

    @property
    def num_links(self) -> int:
        return self.nodes or self.workers

    def for_config(self, config: Config) -> Plan:
        """Returns the plan of the same model with other settings, on the same kind of nodes and links."""
        workers, old = config.linked_workers, self.config
        # A worker's time per token is inversely proportional to its devices. Recomputation multiplies it by `_REMAT`.
        token_secs = (
            self.token_secs * (old.mesh.devices / old.linked_workers) / (config.mesh.devices / workers)
        )
        has_remat, had_remat = config.model.build().remat, old.model.build().remat
        if has_remat != had_remat:
            token_secs *= _REMAT if has_remat else 1 / _REMAT
        nodes, steps = min(self.num_links, workers), config.outer.steps_per_round
        return dataclasses.replace(
            self, config=config, workers=workers, nodes=nodes, token_secs=token_secs, local_steps=steps
        )

    def by_node(self) -> Plan:
        """Returns the plan in which each node is one worker."""
        secs = self.token_secs * self.num_links / self.workers
        return dataclasses.replace(self, workers=self.num_links, token_secs=secs)

    def tokens(self, workers: int | None = None) -> float:
        """Returns the tokens per worker and step."""
        return self.config.tokens_per_step / (workers or self.workers)

    def machine(self, optimizer: str, tokens: float) -> Machine:
        """Returns a worker's compute times for this optimizer and this many tokens per step."""
        secs, parameters = tokens * self.token_secs, models.num_params(self.config.model.build())
        parameters //= self.config.mesh.devices_of_worker
        update = outer = 0.0
        if self.device is not None:
            update, outer = (update_secs(self.device, name, parameters) for name in (optimizer, "outer"))
        forward, backward = secs / 3, secs * 2 / 3  # The backward pass has twice the operations.
        return Machine(forward_secs=forward, backward_secs=backward, update_secs=update, outer_secs=outer)

    def predict(self, method: Method, workers: int | None = None, tokens: float | None = None) -> Prediction:
        """Predicts a step with `workers` workers and `tokens` tokens on each, by default those of the plan."""
        inner = "adamw" if method.in_rounds else method.name.partition("_")[0]
        machine = self.machine(inner, tokens or self.tokens(workers))
        return self._predict_step(method, machine, workers or self.workers)

    def predict_configured(self) -> Prediction:
        """Predicts a step of the run as configured, with all its stages and with what a delay or overlap hides."""
        config = self.config
        machine = self.machine(config.optimizer.name, self.tokens())
        if self.device is not None:  # The time of `compress` depends on the workers, and is added with them.
            stages = [stage for stage in stages_of(config) if stage is not COMPRESS]
            secs = sum(_hardware.stage_secs(self.device, stage, config.model.build()) for stage in stages)
            secs /= config.mesh.devices_of_worker
            machine = dataclasses.replace(machine, update_secs=cast(float, machine.update_secs) + secs)
        method = method_from_config(config)
        step = self._predict_step(method, machine, self.workers)
        if config.outer.delay:  # The simulation may hide all of the exchange, but XLA only a part.
            delayed = self._predict_step(method, machine, self.workers, config.outer.delay)
            exposed = max(delayed.exposed_secs, step.exposed_secs * exposed_despite_delay(config))
            return dataclasses.replace(delayed, exposed_secs=exposed)
        if not config.optimizer.overlap:
            return step
        on_gpu = self.device is not None or self.card is not None
        hidden = hidden_secs(config, step.exposed_secs, step.compute_secs, on_gpu)
        hidden *= 1 - config.schedule.warmup_fraction  # overlap starts after the warm-up
        # Predicting the parameters costs a second update.
        update = step.update_secs + cast(float, machine.update_secs)
        return dataclasses.replace(step, exposed_secs=step.exposed_secs - hidden, update_secs=update)

    def _predict_step(self, method: Method, machine: Machine, workers: int, delay: int = 0) -> Prediction:
        """Simulates a step with the time of compression added, and with each worker's share of its node's link."""
        model = self.config.model.build()
        if method.bits and workers > 1:
            secs = cast(float, machine.update_secs) + self._compression_secs()
            machine = dataclasses.replace(machine, update_secs=secs)
        params, steps, network = models.abstract_params(model), self.local_steps, self.network
        if self.num_links < self.workers:
            bits = cast(float, network.upload_bits) * self._link_share(method)
            network = dataclasses.replace(network, upload_bits=bits)
        return predict(method, params, workers, network, machine, local_steps=steps, delay=delay)

    def _compression_secs(self) -> float:
        """Estimates the seconds that quantizing the gradients adds to a step.

        It uses the GPU's data sheet if that is known, and otherwise scales the measured speed of training by the FLOPs.
        """
        config, model = self.config, self.config.model.build()
        if card := self.device or self.card:
            return _hardware.stage_secs(card, COMPRESS, model) / config.mesh.devices_of_worker
        # Training on this many tokens takes as many FLOPs as the compression.
        operations = COMPRESS.cost(models.abstract_params(model), False).operations
        tokens = operations / _hardware.flops_per_token(model, config.data.length)
        # Each replica compresses the whole gradient.
        replicas = config.mesh.workers * config.mesh.replicas / self.workers
        return _COMPRESSION_OVER_PRODUCTS * tokens * self.token_secs * replicas

    def _link_share(self, method: Method) -> float:
        """Returns the fraction of its node's bandwidth that a worker gets when several workers share the node's link.

        It is the bytes that one worker sends, over all bytes that leave the node in the same exchange.
        """
        workers, per_node = self.workers, self.workers / self.num_links
        if not method.in_rounds:
            params = models.abstract_params(self.config.model.build())
            wire = method.optimizer.wire(params, num_workers=workers)
            return wire.total_bytes / node_bytes(wire, workers, self.num_links)
        # Gossip and an all-to-all send to the W - 1 other workers alike, of which W - per_node are on other nodes. So this
        # many workers' bytes leave a node:
        leaving_in_all_to_all = per_node * (workers - per_node) / (workers - 1)
        if not method.optimizer.pool(workers).all_reduce:
            return 1 / leaving_in_all_to_all
        # In a ring all-reduce, only one worker's bytes leave a node.
        if method.optimizer.mixer.payload.lossless:
            return 1.0
        # A quantized all-reduce is half an all-to-all and half a ring.
        return 2 / (leaving_in_all_to_all + 1)

    def curve(
        self, methods: Sequence[Method], workers: Sequence[int], *, strong: bool
    ) -> Iterator[tuple[str, list[Prediction]]]:
        """Yields each method's name and its predictions by worker count, under strong or weak scaling."""
        for method in methods:
            yield method.name, [self.predict(method, w, None if strong else self.tokens()) for w in workers]


def secs_per_token(config: Config, device: Device, utilisation: float) -> float:
    """Returns a worker's forward and backward time per token, at this fraction of its devices' peak FLOP/s."""
    flops = utilisation * device.flops * config.mesh.devices / config.linked_workers
    model = config.model.build()
    remat_factor = _REMAT if model.remat else 1
    return remat_factor * _hardware.flops_per_token(model, config.data.length) / flops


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
    short runs. Methods with more fragments than the model has layers are left out.
    """
    sparse = [scape_method(f"scape_d{density:g}", density) for density in sorted(densities, reverse=True)]
    one_peer = [f"gasloc_1peer{suffix}" for suffix in ("", "_int8", "_int4", "_fragments4")]
    names = ("diloco", "gasloc_2peer", *one_peer)
    rounds = (METHODS[name] for name in names if METHODS[name].fragments <= layers)
    signs = (METHODS[name] for name in ("onebit", "onebit_d0.25"))
    few_bits = (compressed_method(name, bits) for bits in (2, 1) for name in ("adamw", "adams", "muon"))
    muon = Method("muon", METHODS["adamw"].make)  # which sends the same
    dense = METHODS["adamw"], muon, DENSE, METHODS["adams_bf16"]
    return [*dense, *few_bits, *signs, *sparse, *rounds]


def curve_methods() -> list[Method]:
    """Returns the methods that the scaling curves show."""
    known = {method.name: method for method in alternatives((0.1, 0.01))}
    return [known[name] for name in CURVES]


def as_dict(row: Prediction) -> dict[str, Any]:
    """Converts a prediction to plain numbers for JSON."""
    fields = dataclasses.asdict(row) | {"step_secs": row.step_secs}
    del fields["idle_share"]
    return fields
