"""Estimates a run's memory per device from its settings, and searches for settings that fit.

On GPUs it models XLA's buffers (checked by tests/gpu_compile/compile_memory.py). On CPUs it is right within a third.
"""

import dataclasses
import math
from typing import Any

import jax

from _scape_common.mesh.replica import make_replica
from pallas_kernels import decoder
from pallas_kernels._dispatch import old_gpu_reason
from scape_gasloc import models
from scape_gasloc._available_memory import available_bytes, device_bytes
from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config._config import division_of
from scape_gasloc.config._optimizers import OPTIMIZERS
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.report.progress import amount
from scape_gasloc.train._hardware import Device, usable_share
from scape_gasloc.train._sharing import devices_for, devices_in_use, vmaps_workers
from scape_jax._compress.layout import state_entries
from scape_jax._whiten.cost import Cost, whitening_cost

_BUDGET = 0.8  # share of the memory that picked settings should take, since a run holds more than its step
_GAPS = 0.03  # between the buffers of a step, as XLA packs them for a GPU
_OVERLAP_BYTES = 8  # per parameter, with a prediction in float32; one in bfloat16 needs less
_WORKSPACE_BYTES = 2**25  # of cuBLAS


@dataclasses.dataclass(frozen=True)
class MemoryEstimate:
    """Breaks down the bytes that one device holds during a step."""

    parameters_bytes: int
    gradients_bytes: int
    optimizer_bytes: int
    update_bytes: int
    activations_bytes: int
    outer_bytes: int = 0
    swarm_bytes: int = 0
    other_bytes: int = 0
    overlap_bytes: int = 0

    @property
    def total_bytes(self) -> int:
        return sum(dataclasses.astuple(self))

    def __str__(self) -> str:
        parts = (f"{name.removesuffix('_bytes')} {amount(x)}" for name, x in vars(self).items() if x)
        return f"{amount(self.total_bytes)} per device ({', '.join(parts)})"


def estimate_memory(
    config: Config, *, on_gpu: bool | None = None, devices: int | None = None
) -> MemoryEstimate:
    """Estimates the memory per device from shapes alone, without allocating.

    Args:
      on_gpu: by default the kind of device that JAX found.
      devices: that the workers share; by default as many as the settings ask for.
    """
    on_gpu = jax.default_backend() != "cpu" if on_gpu is None else on_gpu
    model, optimizer = config.model.build(), config.optimizer
    parameters = models.num_params(model) // config.mesh.devices_of_worker
    state, offloaded = _state_bytes_per_parameter(config, on_gpu)
    outer, outer_offloaded = _outer_bytes_per_parameter(config, on_gpu)
    # XLA keeps the zeros that a loop's sums begin with, one array of each shape, for the optimizer's skipped steps.
    has_loop = config.data.accumulate > 1 or model.scan_unroll == 1
    has_zeros = on_gpu and optimizer.name != "scape" and has_loop
    zeros = has_zeros * 4 * sum(map(math.prod, {x.shape for x in jax.tree.leaves(_local_params(config))}))
    gradients = parameters * 4 * (2 if config.data.accumulate > 1 else 1) + zeros
    fetched = int(parameters * max(offloaded, outer_offloaded))
    of_one = MemoryEstimate(
        # With optimizer.sharded the masters in float32 are part of the state.
        parameters_bytes=parameters * (2 if optimizer.sharded and model.dtype == "bfloat16" else 4),
        gradients_bytes=gradients,
        optimizer_bytes=int(parameters * state),
        update_bytes=max(_scratch_bytes(config, on_gpu), zeros) + fetched,
        activations_bytes=_activations_bytes(config, on_gpu),
        outer_bytes=parameters * outer,
    )
    sharing = -(-config.mesh.devices // (devices or devices_for(config, config.mesh.devices)))
    if sharing > 1:
        of_one = _scale_to_workers(config, of_one, sharing, parameters, vmaps_workers(config, on_gpu))
    else:  # The update works in the memory that all but the final gradients have left.
        freed = of_one.activations_bytes + gradients - 4 * parameters
        least = 0 if on_gpu else parameters * (12 if outer else 4)  # XLA:CPU reuses less
        of_one = dataclasses.replace(of_one, update_bytes=max(least, of_one.update_bytes - freed))
    if optimizer.overlap:  # the predicted parameters, and the exchange's buffers beside the activations
        of_one = dataclasses.replace(of_one, overlap_bytes=_OVERLAP_BYTES * sharing * parameters)
    gaps = _GAPS * (of_one.gradients_bytes + of_one.update_bytes + of_one.activations_bytes)
    # A swarm member's first device holds three full models, however they are sharded: its proposal, a peer's, and their
    # pull. Narrow messages are smaller, but come with the mean that they are made from. In int4, a peer that is one
    # round late costs a fourth.
    copies = 3 + (config.outer.payload_dtype == "int4") if config.swarm.is_on else 0
    swarm = 4 * copies * models.num_params(model)
    return dataclasses.replace(of_one, swarm_bytes=swarm, other_bytes=on_gpu * int(gaps + _WORKSPACE_BYTES))


def _scale_to_workers(
    config: Config, one: MemoryEstimate, workers: int, parameters: int, together: bool
) -> MemoryEstimate:
    """Scales a one-worker memory estimate to a device that several workers share.

    `parameters` is the model's parameter count. With `together` the workers compute at once (vmap), and otherwise in turns.
    """
    kind, model_bytes = OPTIMIZERS[config.optimizer.name], 4 * parameters
    # Members of an island hold parameters, masks and dense moments once. Without rounds there is one island.
    members = min(workers, config.mesh.data)
    islands = workers // members
    state, common = _state_bytes_per_parameter(config, on_gpu=False)[0], kind.common_bytes
    state_of_island = int(parameters * (common + members * (state - common)))
    # An island that takes its turn works on a copy of its state. Gradients wait for the exchange, side by side.
    busy_islands, computing = (islands, workers) if together else (1, 1)
    copies = islands + (islands > 1 and not together)
    waiting = members if members > 1 and not together else 0
    # Update and exchange work in the memory that the activations have left, the exchange leaf by leaf.
    update = busy_islands * members * one.update_bytes if kind.compresses or config._bits else 0
    return MemoryEstimate(
        parameters_bytes=copies * model_bytes,
        gradients_bytes=computing * one.gradients_bytes + waiting * model_bytes,
        optimizer_bytes=copies * state_of_island,
        update_bytes=max(one.update_bytes, update - computing * one.activations_bytes),
        activations_bytes=computing * one.activations_bytes,
        outer_bytes=copies * one.outer_bytes,
    )


def _activations_bytes(config: Config, on_gpu: bool) -> int:
    """Estimates the activations saved for the backward pass, plus the peak of the loss or of one layer's backward."""
    model, length, mesh = config.model.build(), config.data.length, config.mesh
    tokens = config.tokens_per_step // (mesh.batch_parts * config.data.accumulate)
    itemsize = 2 if model.dtype == "bfloat16" and on_gpu else 4  # XLA:CPU computes bfloat16 in float32
    # Entries for each token. The tensor axis shards all but the width.
    width, ff, heads = model.width, model.ff_width / mesh.tensor, model.n_heads / mesh.tensor
    queries, keys = heads * model.head_size, model.kv_heads * model.head_size / mesh.tensor
    normed = (queries + keys) * model.has_qk_norm
    scores = 0 if _has_attention_kernel(config, on_gpu) else heads * length
    weights = sum(x.size for x in jax.tree.leaves(models.abstract_params(model)["layers"])) / mesh.tensor
    # Bytes for each token of a layer that is recomputed, or that the CPU's kernels compute.
    wider = 2 * (queries + keys) * (1 - width / (model.n_heads * model.head_size))
    fused = itemsize * (10 * width + (6 if model.family == "gpt" else 4) * ff + wider + normed)
    if model.remat:
        kept = itemsize * width + (not on_gpu) * (fused + 16 * scores) / model.n_layers
    elif not on_gpu:
        kept = fused + 16 * scores
    elif model.scan_unroll >= model.n_layers:  # Without a loop it keeps less, and grouped heads' scores once.
        kept = itemsize * (3 * ff + 4 * width + 3 * queries + 2 * keys + normed)
        kept += scores * (4 if keys < queries else 8)
    else:
        # A loop stacks all that JAX's derivatives ask for: six values around the activation, three in float32 of each norm,
        # and the scores before and after the softmax, which for grouped heads are also transposed.
        kept = itemsize * (6 * ff + 2 * width + 3 * queries + 2 * keys) + 12 * (2 * width + normed)
        kept += scores * (4 + itemsize + 4 * (keys < queries))
    table, one_layer = model.vocab_size * width / mesh.tensor, weights / model.n_layers
    backward = tokens * (fused + 12 * scores) + itemsize * one_layer
    chunk = min(model.loss_chunk or length, length)
    logits = tokens * chunk / length * model.vocab_size / mesh.tensor
    if chunk < length or not on_gpu:  # with the ids of the vocabulary, and a chunk's gradient of the head
        loss = 12 * logits + on_gpu * 6 * table
    else:  # in float32, and their gradient, which several devices hold in both dtypes
        loss = logits * (4 + itemsize) + (itemsize == 2) * (4 * logits * (mesh.devices > 1) + 2 * table)
        backward += itemsize * logits
    total = tokens * model.n_layers * kept
    if mesh.fsdp > 1:  # one layer at a time is gathered, and embedding and head, each with its gradient
        total += (one_layer + table * (2 - model.tied_head)) * (itemsize + 4)
    elif model.dtype == "bfloat16" and not model.remat and not config.optimizer.sharded:
        total += 2 * weights  # as the forward pass rounded them
    if on_gpu and mesh.fsdp == 1 and (not model.remat or (config.data.accumulate > 1 and chunk == length)):
        loss -= 4 * weights  # Here XLA makes room for the layers' gradients only after the loss.
    return int(total + max(loss, on_gpu * backward))


def _has_attention_kernel(config: Config, on_gpu: bool) -> bool:
    """Returns whether attention runs in a fused kernel that does not materialize its scores."""
    model = config.model.build()
    if model.attention is not None:
        return model.attention == "cudnn"
    if not on_gpu:
        return model.dtype == "float32" and config.mesh.devices_of_worker == 1 and decoder.LIBRARY.is_built()
    refused = config.data.mask_documents and (config.data.length % 2 or config.mesh.together)
    return models.fits_cudnn(model) and not refused and jax.default_backend() != "tpu"


def _scratch_bytes(config: Config, on_gpu: bool) -> int:
    """Estimates the peak scratch memory of the update and its collectives, excluding the gradients."""
    optimizer, kind = config.optimizer, OPTIMIZERS[config.optimizer.name]
    wants_kernels = kind.takes("implementation") and optimizer.implementation != "xla"
    has_kernels = wants_kernels and old_gpu_reason() is None
    is_plain = kind.compresses and not (has_kernels and config.mesh.devices_of_worker == 1)
    # `each` is in bytes per parameter.
    if config._bits:
        each = 15 if on_gpu else 16
    elif not on_gpu:
        each = 4
    elif optimizer.whiten or (is_plain and not optimizer.sharded):
        each = 13 if optimizer.whiten and is_plain else 8
    else:  # the new bfloat16 copy of sharded parameters, or the parameters that a round receives
        each = 3 if optimizer.sharded else 1 if config.outer.name == "none" else 4
    total = _whitening_cost(config).scratch_bytes
    if kind.needs_whole_matrices:  # Muon iterates on all matrices at once, each with three Gram matrices
        each, total = max(each, 6), total + 2 * whitening_cost(_local_params(config)["layers"]).state_bytes
    return total + each * models.num_params(config.model.build()) // config.mesh.devices_of_worker


def _state_bytes_per_parameter(config: Config, on_gpu: bool) -> tuple[float, float]:
    """Returns the optimizer state's bytes per parameter: those on the device, and those that are offloaded."""
    optimizer, workers = config.optimizer, config.mesh.data
    parameters = models.num_params(config.model.build()) // config.mesh.devices_of_worker
    whitening = _whitening_cost(config).state_bytes / parameters
    age_bytes = optimizer.staleness_power > 0 or optimizer.rule != "paper"
    kind = OPTIMIZERS[optimizer.name]
    size = kind.state_bytes + kind.owned_bytes / workers + age_bytes
    # What differs between workers can be offloaded: the residual, and moments and masters of the rows that they own.
    offloadable = size - age_bytes - kind.common_bytes + 4 * bool(config._bits)
    if optimizer.sharded or optimizer._replays:
        offloadable = 4 + (4 + 4 * optimizer.sharded + 4 * (optimizer.rule == "replay_adam")) / workers
        size = offloadable + 0.25 + age_bytes / workers
    size += whitening + (4 * state_entries(_local_params(config)) / parameters if config._bits else 0)
    offloaded = offloadable * (optimizer.offload != "off" and on_gpu and config.outer.name == "none")
    return size - offloaded, offloaded


def _whitening_cost(config: Config) -> Cost:
    """Returns the cost of `optimizer.whiten` for one device's shard, which is zero if it is off."""
    return whitening_cost(_local_params(config) if config.optimizer.whiten else {})


def _local_params(config: Config) -> Any:
    """Returns the abstract parameters of one device's shard."""
    model, division = config.model.build(), division_of(config)
    params = models.abstract_params(model)
    if division is not None:
        names, sizes = zip(*division.sizes, strict=True)
        mesh: Any = jax.sharding.AbstractMesh(sizes, names)
        params = make_replica(params, models.param_specs(model, division), mesh, ()).part(params)
    return params


def _outer_bytes_per_parameter(config: Config, on_gpu: bool) -> tuple[int, int]:
    """Returns the resident and offloaded bytes per parameter of the outer momentum, residual and anchor."""
    outer = config.outer
    has_trace = outer.momentum_in_use > 0 or outer.momentum == 0  # optax keeps one for a momentum of 0, too
    size = 0 if outer.name == "none" else 4 * (1 + has_trace + outer.has_residual)
    resident = size if config.optimizer.offload == "off" or not on_gpu else min(size, 4)
    return resident, size - resident


def memory_problem(config: Config) -> str | None:
    """Returns an error message with settings that would fit, if the run exceeds this machine's memory."""
    on_cpu, available, needed = _on_cpu(None), _memory_limit(None), _needed_bytes(config)
    if available is None or needed <= available:
        return None
    workers, kind = config.mesh.devices // jax.process_count(), jax.default_backend().upper()
    who = f"{workers} workers on one CPU need" if on_cpu else f"each {kind} needs"
    lines = [f"memory: {who} about {amount(needed)}, {amount(available)} are available."]
    lines.append(f"Estimated: {estimate_memory(config, devices=devices_in_use(config))}.")
    fitting = what_fits(config, _BUDGET * available) or what_fits(config, available)
    if fitting is None:
        lines.append("Here it cannot fit, whatever the workers and micro-batches: take a smaller --config.")
    else:
        need = amount(_needed_bytes(update(config, fitting)))
        lines.append(f"Here it fits with {as_flags(fitting)} (about {need}), or take a smaller --config.")
    if on_cpu:
        count = devices_for(config, config.mesh.devices)
        gpu = estimate_memory(config, on_gpu=True).total_bytes / usable_share()
        platform = " and --mesh.platform auto" if config.mesh.platform == "cpu" else ""
        lines.append(f"As it is set it needs a machine with {count} GPUs of {amount(gpu)} or more{platform}.")
    return "\n    ".join(lines)


def _on_cpu(gpu: Device | None) -> bool:
    """Returns whether the run is on CPUs. In this module, `gpu` is the planned card, or None for this machine."""
    return gpu is None and jax.default_backend() == "cpu"


def _memory_limit(gpu: Device | None) -> int | None:
    if gpu:
        return int(usable_share() * gpu.memory_bytes)
    return available_bytes() if _on_cpu(gpu) else device_bytes()


def _device_count(config: Config, gpu: Device | None) -> int:
    return devices_for(config, config.mesh.devices) if gpu else devices_in_use(config)


def fits_with_checkpoint(config: Config, gpu: Device | None = None) -> bool:
    """Returns whether the run fits with headroom, including on a CPU the snapshot that a checkpoint needs."""
    try:
        needed = _needed_bytes(config, gpu)
    except ValueError:  # its workers cannot be spread over these devices
        return False
    if _on_cpu(gpu):
        one = estimate_memory(config, devices=config.mesh.devices)
        needed += config.mesh.devices * (one.parameters_bytes + one.optimizer_bytes + one.outer_bytes)
    return (available := _memory_limit(gpu)) is None or needed <= _BUDGET * available


def _needed_bytes(config: Config, gpu: Device | None = None) -> int:
    """Returns the bytes needed per device, or on a CPU by all local workers, since they share the host's memory."""
    devices = _device_count(config, gpu)
    sharing = min(devices, jax.local_device_count()) if _on_cpu(gpu) else 1
    estimate = estimate_memory(config, on_gpu=not _on_cpu(gpu), devices=devices)
    return (estimate.total_bytes - estimate.swarm_bytes) * sharing + estimate.swarm_bytes


def what_fits(config: Config, available: float, gpu: Device | None = None) -> dict[str, Any] | None:
    """Returns the settings to change so that the run fits in `available` bytes, or None if nothing helps.

    Prefers to keep the number of workers, then to avoid recomputation, then few micro-batches.
    """
    batch, devices = config.data.global_batch, _device_count(config, gpu)
    # With a list of steps or links for each worker, these have to stay as many.
    may_halve = isinstance(config.outer.local_steps, int) and len(config.link.rates) <= 1
    # Fewer workers leave the load of a device as it is if that is set. A plan keeps its workers.
    may_halve &= not gpu and not 1 < config.mesh.workers_per_device < config.mesh.workers
    name = "mesh.worker" if config.mesh.data == 1 else "mesh.data"
    counts = [dotted(config)[name]]
    # Fewer workers help only where they share the memory, and must still be spread evenly over the GPUs.
    step = 1 if _on_cpu(gpu) else devices
    while may_halve and (_on_cpu(gpu) or devices < config.mesh.devices) and counts[-1] % (2 * step) == 0:
        counts.append(counts[-1] // 2)
    for workers in counts:
        for remat in sorted({config.model.build().remat, True}):
            shards = workers * config.mesh.batch_parts // counts[0]
            for accumulate in range(config.data.accumulate, batch // shards + 1):
                if batch % (shards * accumulate):
                    continue
                wanted = {name: workers, "data.accumulate": accumulate, "model.remat": remat}
                if _needed_bytes(update(config, wanted), gpu) <= available:
                    now = dotted(config) | {"model.remat": config.model.build().remat}
                    return {key: value for key, value in wanted.items() if value != now[key]}
    return None
