"""The memory that a run needs on each device, estimated from its settings, and settings that fit into what is available.

The estimate is meant to be right within a third: enough to refuse a run that cannot fit and to say which settings would, not
to plan the last gigabyte.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import jax

from pallas_kernels import decoder
from pallas_kernels.workers._mesh.replica import make_replica
from scape_gasloc import models
from scape_gasloc._available_memory import available_bytes, device_bytes
from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config._config import division_of
from scape_gasloc.config._optimizers import OPTIMIZERS
from scape_gasloc.report.progress import amount
from scape_gasloc.train._sharing import devices_for, devices_here, works_together
from scape_jax._compress.layout import state_entries
from scape_jax._whiten.cost import Cost, cost_of

_TRUSTED = 0.8  # share of the memory that recommended settings may take, since the estimate is not exact


@dataclasses.dataclass(frozen=True)
class MemoryEstimate:
    """Bytes that one device holds during a step, by part."""

    parameters_bytes: int
    gradients_bytes: int
    optimizer_bytes: int
    update_bytes: int
    activations_bytes: int
    outer_bytes: int = 0
    swarm_bytes: int = 0

    @property
    def total_bytes(self) -> int:
        return sum(dataclasses.astuple(self))

    def __str__(self) -> str:
        parts = (
            f"{f.name.removesuffix('_bytes')} {amount(getattr(self, f.name))}"
            for f in dataclasses.fields(self)
            if getattr(self, f.name)
        )
        return f"{amount(self.total_bytes)} per device ({', '.join(parts)})"


def estimate_memory(
    config: Config, *, on_gpu: bool | None = None, devices: int | None = None
) -> MemoryEstimate:
    """Estimates from shapes alone; nothing is allocated.

    Args:
      on_gpu: by default the kind of device that JAX found.
      devices: that the workers share; by default as many as the settings ask for.
    """
    on_gpu = jax.default_backend() != "cpu" if on_gpu is None else on_gpu
    model = config.model.build()
    parameters = models.num_params(model) // config.mesh.devices_of_worker
    # Masters in float32 and a bfloat16 copy to compute with. With optimizer.sharded the masters are part of its state.
    copies = 6 if model.dtype == "bfloat16" and not config.optimizer.sharded else 4
    outer = 0 if config.outer.name == "none" else _outer_bytes_per_parameter(config, on_gpu)
    scratch = parameters * (8 if on_gpu else 12) if config._bits else 0  # fitted to XLA's own figures
    of_one = MemoryEstimate(
        parameters_bytes=parameters * copies,
        gradients_bytes=parameters * 4 * (2 if config.data.accumulate > 1 else 1),
        optimizer_bytes=int(parameters * _state_bytes_per_parameter(config, on_gpu)),
        update_bytes=parameters * 4 + _whitening(config).scratch_bytes + scratch,
        activations_bytes=_activations_bytes(config, on_gpu),
        outer_bytes=parameters * outer,
    )
    sharing = -(-config.mesh.devices // (devices or devices_for(config, config.mesh.devices)))
    if sharing > 1:
        of_one = _shared(config, of_one, sharing, parameters, works_together(config, on_gpu))
    else:  # `compress` works in the memory that the activations have left
        update_bytes = of_one.update_bytes - min(scratch, of_one.activations_bytes)
        of_one = dataclasses.replace(of_one, update_bytes=update_bytes)
    return dataclasses.replace(of_one, swarm_bytes=_swarm_bytes(config))


def _swarm_bytes(config: Config) -> int:
    """What a member's first device holds of the whole model, however that is sharded.

    In float32 these are its own proposal, a peer's, and their pull. Narrow messages are smaller, but come with the mean that
    they are made from.
    """
    return 12 * models.num_params(config.model.build()) if config.swarm.is_on else 0


def _shared(
    config: Config, one: MemoryEstimate, workers: int, parameters: int, together: bool
) -> MemoryEstimate:
    """The bytes of a device with this many workers, from those of a device with one."""
    kind, model_bytes = OPTIMIZERS[config.optimizer.name], 4 * parameters
    # Members of an island hold parameters, masks and dense moments once. Without rounds there is one island.
    members = min(workers, config.mesh.data)
    islands = workers // members
    state, common = _state_bytes_per_parameter(config, on_gpu=False), kind.common_bytes
    state_of_island = int(parameters * (common + members * (state - common)))
    # An island that takes its turn works on a copy of its state. Gradients wait for the exchange, side by side.
    busy_islands, computing = (islands, workers) if together else (1, 1)
    copies = islands + (islands > 1 and not together)
    waiting = members if members > 1 and not together else 0
    # Update and exchange work in the memory that the activations have left, the exchange leaf by leaf.
    update = busy_islands * members * one.update_bytes if kind.compresses or config._bits else 0
    outer = parameters * (_outer_bytes_per_parameter(config, on_gpu=False) - 8) if one.outer_bytes else 0
    return MemoryEstimate(
        parameters_bytes=copies * model_bytes + busy_islands * (one.parameters_bytes - model_bytes),
        gradients_bytes=computing * one.gradients_bytes + waiting * model_bytes,
        optimizer_bytes=copies * state_of_island,
        update_bytes=max(one.update_bytes, update - computing * one.activations_bytes),
        activations_bytes=computing * one.activations_bytes,
        outer_bytes=islands * outer,
    )


def _activations_bytes(config: Config, on_gpu: bool) -> int:
    """Values that are kept for the backward pass, and the logits."""
    model, length = config.model.build(), config.data.length
    tensor = config.mesh.tensor  # divides heads, feed-forward units and vocabulary
    sequences = config.data.global_batch // (config.mesh.batch_parts * config.data.accumulate)
    # Fitted to XLA's own figures: for each token and layer, about ten values of the model's width and four of the
    # feed-forward width (GELU: six). With remat only the layers' inputs are kept, and all values of one layer.
    per_layer = 10 * model.width + (6 if model.family == "gpt" else 4) * model.ff_width // tensor
    # Heads that are wider than width / n_heads add queries, keys, values and results. Norms of the heads keep their inputs.
    wider = model.head_size - model.width // model.n_heads
    per_layer += (
        (model.n_heads + model.kv_heads) * (2 * wider + model.has_qk_norm * model.head_size) // tensor
    )
    values = model.n_layers * (model.width if model.remat else per_layer) + (per_layer if model.remat else 0)
    narrow = model.dtype == "bfloat16"
    total = (
        sequences * length * values * (2 if narrow and on_gpu else 4)
    )  # XLA:CPU computes bfloat16 in float32
    fits_kernel = not narrow and model.attention is None and config.mesh.devices_of_worker == 1
    if not on_gpu and not (fits_kernel and decoder.LIBRARY.is_built()):
        # Without a kernel for attention, scores, exponentials, probabilities and their gradient are kept as float32.
        layers = 1 if model.remat else model.n_layers
        total += 4 * 4 * sequences * length * length * (model.n_heads // tensor) * layers
    if config.mesh.fsdp > 1:  # each device gathers all weights of one layer at a time, and the embedding
        table = model.vocab_size * model.width
        one_layer = (models.num_params(model) - table) // model.n_layers
        total += (one_layer + table) // tensor * (2 if narrow else 4)
    chunk = min(model.loss_chunk or length, length)
    return total + 3 * sequences * chunk * model.vocab_size * 4 // tensor


def _state_bytes_per_parameter(config: Config, on_gpu: bool) -> float:
    """Bytes of the optimizer's state on a device, without what `optimizer.offload` keeps in the host's memory."""
    optimizer, workers = config.optimizer, config.mesh.data
    parameters = models.num_params(config.model.build()) // config.mesh.devices_of_worker
    whitening = _whitening(config).state_bytes / parameters
    replays = optimizer.rule != "paper"
    ages = optimizer.staleness_power > 0 or replays
    kind = OPTIMIZERS[optimizer.name]
    size = kind.state_bytes + kind.owned_bytes / workers + ages
    # What can be offloaded: the residual, and with an owner for each row also the moments and masters of these rows.
    offloadable = 4.0
    if optimizer.sharded or replays:
        offloadable += (4 + 4 * optimizer.sharded + 4 * (optimizer.rule == "replay_adam")) / workers
        size = offloadable + 0.25 + ages / workers
    if optimizer.offload != "off" and on_gpu and kind.takes("sharded") and config.outer.name == "none":
        return size - offloadable
    return size + whitening + (4 * state_entries(_part(config)) / parameters if config._bits else 0)


def _whitening(config: Config) -> Cost:
    """What `optimizer.whiten` costs for a device's part of the model; nothing if it is off."""
    return cost_of(_part(config) if config.optimizer.whiten else {})


def _part(config: Config) -> Any:
    """The shapes of the parameters on one device."""
    model, division = config.model.build(), division_of(config)
    params = models.abstract_params(model)
    if division is not None:
        names, sizes = zip(*division.sizes, strict=True)
        mesh: Any = jax.sharding.AbstractMesh(sizes, names)
        params = make_replica(params, models.param_specs(model, division), mesh, ()).part(params)
    return params


def _outer_bytes_per_parameter(config: Config, on_gpu: bool) -> int:
    """Bytes of momentum, anchors (the parameters before the round), proposal, received parameters, and residual."""
    outer = config.outer
    if config.optimizer.offload != "off" and on_gpu:
        # They come back to the device after the local steps, when activations and gradients are gone.
        return 0 if outer.fragments == 1 else 4
    momentum = 4 if outer.momentum_in_use else 0
    return momentum + 4 + 8 + (4 if outer.has_residual else 0)


def memory_problem(config: Config) -> str | None:
    """An error message with settings that would fit, if the run does not fit into this machine's memory."""
    on_cpu = jax.default_backend() == "cpu"
    available = available_bytes() if on_cpu else device_bytes()
    devices = devices_here(config)
    if available is None or _needed_bytes(config, devices) <= available:
        return None
    estimate = estimate_memory(config, devices=devices)
    have = f"{amount(available)} are available"
    if on_cpu:
        local_workers = config.mesh.devices // jax.process_count()
        lines = [
            f"memory: {local_workers} workers on one CPU need about {amount(_needed_bytes(config, devices))}, {have}."
        ]
    else:
        lines = [
            f"memory: each {jax.default_backend().upper()} needs about {amount(estimate.total_bytes)}, {have} on one."
        ]
    lines.append(f"Estimated: {estimate}.")
    fitting = what_fits(config, _TRUSTED * available)
    if fitting is None:
        lines.append("Here it cannot fit, whatever the workers and micro-batches: take a smaller --config.")
    else:
        flags = " ".join(f"--{key} {value}" for key, value in fitting.items())
        need = amount(_needed_bytes(update(config, fitting), devices))
        lines.append(f"Here it fits with {flags} (about {need}), or take a smaller --config.")
    if on_cpu:
        count = devices_for(config, config.mesh.devices)
        gpu = 1.1 * estimate_memory(config, on_gpu=True).total_bytes
        platform = " and --mesh.platform auto" if config.mesh.platform == "cpu" else ""
        lines.append(f"As it is set it needs a machine with {count} GPUs of {amount(gpu)} or more{platform}.")
    return "\n    ".join(lines)


def fits_with_checkpoint(config: Config) -> bool:
    """Whether the run fits with room to spare, on a CPU beside the copy of its state that a checkpoint is written from."""
    on_cpu = jax.default_backend() == "cpu"
    available = available_bytes() if on_cpu else device_bytes()
    try:
        devices = devices_here(config)
    except ValueError:  # its workers cannot be dealt over these devices
        return False
    one = estimate_memory(config, devices=config.mesh.devices)
    copy = (
        config.mesh.devices * (one.parameters_bytes + one.optimizer_bytes + one.outer_bytes) if on_cpu else 0
    )
    return available is None or _needed_bytes(config, devices) + copy <= _TRUSTED * available


def _needed_bytes(config: Config, devices: int) -> int:
    """Bytes for one device, or on a CPU for all workers of this process, which share the machine's memory."""
    devices = min(devices, config.mesh.devices)
    sharing = min(devices, jax.local_device_count()) if jax.default_backend() == "cpu" else 1
    estimate = estimate_memory(config, devices=devices)
    return (estimate.total_bytes - estimate.swarm_bytes) * sharing + estimate.swarm_bytes


def what_fits(config: Config, available: float) -> dict[str, Any] | None:
    """The settings to change so that the run fits into `available` bytes; None if nothing helps.

    Prefers to keep the number of workers, then to avoid recomputation, then few micro-batches.
    """
    batch, devices = config.data.global_batch, devices_here(config)
    # With a list of steps or links for each worker, these have to stay as many.
    alike = isinstance(config.outer.local_steps, int) and len(config.link.rates) <= 1
    # Fewer workers leave the load of a device as it is if that is set.
    alike &= not 1 < config.mesh.workers_per_device < config.mesh.workers
    name = "mesh.worker" if config.mesh.data == 1 else "mesh.data"
    counts = [dotted(config)[name]]
    # Fewer workers help only where they share the memory.
    while alike and (jax.default_backend() == "cpu" or devices < config.mesh.devices) and counts[-1] % 2 == 0:
        counts.append(counts[-1] // 2)
    for workers in counts:
        for remat in sorted({config.model.build().remat, True}):
            parts = workers * config.mesh.batch_parts // counts[0]
            for accumulate in range(config.data.accumulate, batch // parts + 1):
                if batch % (parts * accumulate):
                    continue
                wanted = {name: workers, "data.accumulate": accumulate, "model.remat": remat}
                if _needed_bytes(update(config, wanted), devices) <= available:
                    now = dotted(config) | {"model.remat": config.model.build().remat}
                    return {key: value for key, value in wanted.items() if value != now[key]}
    return None
