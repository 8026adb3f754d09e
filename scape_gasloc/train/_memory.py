"""Estimates a run's memory per device from its settings, and searches for settings that fit.

On GPUs it models XLA's buffers (checked by tests/gpu_compile/compile_memory.py). On CPUs it is right within a third.
"""

import dataclasses
import itertools
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax

from _scape_common.mesh.replica import make_replica
from pallas_kernels import capability, old_gpu_reason, unavailable_reason
from scape_gasloc import models
from scape_gasloc._available_memory import available_bytes
from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config._config import division_of
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.models._attention import needs_mask
from scape_gasloc.report.progress import amount
from scape_gasloc.train._gpu_memory import device_bytes, usable_bytes, usable_share
from scape_gasloc.train._hardware import Device
from scape_gasloc.train._sharing import devices_for, devices_in_use, vmaps_workers
from scape_gasloc.train.optimizers import stages_of
from scape_jax.methods import Cost

# Picked settings should take only this share of the memory, since a run holds more than its step.
_SAFE_SHARE = 0.8
_GAPS = 0.03  # between the buffers of a step, as XLA packs them for a GPU
_OVERLAP_BYTES = 8  # per parameter, with a prediction in float32; one in bfloat16 needs less
_WORKSPACE_BYTES = 2**25  # of cuBLAS
_F32, _BF16 = 4, 2  # bytes of an entry


@dataclasses.dataclass(frozen=True)
class MemoryEstimate:
    """Breaks down the bytes that one device holds during a step."""

    parameters_bytes: int
    gradients_bytes: int
    optimizer_bytes: int
    update_bytes: int
    activations_bytes: int
    outer_bytes: int = 0
    peers_bytes: int = 0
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
    parameters, memory = _local_size(config), _estimate_one_worker(config, on_gpu)
    devices = devices or devices_for(config, config.mesh.devices)
    workers_per_device = math.ceil(config.mesh.devices / devices)
    if workers_per_device > 1:
        is_vmapped = vmaps_workers(config, on_gpu)
        memory = _scale_to_workers(config, memory, workers_per_device, parameters, is_vmapped)
    else:
        memory = dataclasses.replace(
            memory, update_bytes=_update_bytes_after_reuse(memory, parameters, on_gpu)
        )
    gaps = _GAPS * (memory.gradients_bytes + memory.update_bytes + memory.activations_bytes)
    if on_gpu and config.optimizer.sharded:  # XLA plans about this much more for the new working copy
        gaps += memory.parameters_bytes / 2
    return dataclasses.replace(
        memory,
        # A run that trains with other runs also holds buffers of the model's size for them.
        peers_bytes=config._models_of_other_runs * _F32 * models.num_params(config.model.build()),
        other_bytes=int(gaps + _WORKSPACE_BYTES) if on_gpu else 0,
        # Overlap holds the predicted parameters, and the exchange's buffers while the activations are live.
        overlap_bytes=_OVERLAP_BYTES * workers_per_device * parameters if config.optimizer.overlap else 0,
    )


def _update_bytes_after_reuse(memory: MemoryEstimate, parameters: int, on_gpu: bool) -> int:
    """Returns what the optimizer's update needs beyond the buffers that it takes over from the backward pass."""
    model_bytes = _F32 * parameters
    freed = memory.activations_bytes + memory.gradients_bytes - model_bytes  # The final gradients stay.
    least = 0
    # XLA:CPU reuses less: it needs one more copy of the model, or three with an outer optimizer.
    if not on_gpu:
        least = model_bytes * (3 if memory.outer_bytes else 1)
    return max(least, memory.update_bytes - freed)


def _estimate_one_worker(config: Config, on_gpu: bool) -> MemoryEstimate:
    """Returns the memory of a worker on its own device, as if no buffer were reused."""
    model, optimizer, parameters = config.model.build(), config.optimizer, _local_size(config)
    state, offloaded = _state_bytes_per_parameter(config, on_gpu)
    outer, outer_offloaded = _outer_bytes_per_parameter(config, on_gpu)
    # XLA keeps these arrays of zeros from the backward pass to the update, so they count in both.
    zeros = _kept_zeros_bytes(config) if on_gpu else 0
    # Some methods take the gradient at a look-ahead point, a further copy of the parameters.
    point = int(parameters * optimizer._method.point_bytes)
    gradient_copies = 2 if config.data.accumulate > 1 else 1  # a micro-batch's, and the sum
    fetched = int(parameters * max(offloaded, outer_offloaded))  # Offloaded state returns for its update.
    return MemoryEstimate(
        # With optimizer.sharded the masters in float32 are part of the state.
        parameters_bytes=parameters * (_BF16 if optimizer.sharded and model.dtype == "bfloat16" else _F32),
        gradients_bytes=parameters * _F32 * gradient_copies + zeros,
        optimizer_bytes=int(parameters * state),
        update_bytes=max(_scratch_bytes(config, on_gpu), zeros) + fetched,
        activations_bytes=_activations_bytes(config, on_gpu) + point,
        outer_bytes=parameters * outer,
    )


def _kept_zeros_bytes(config: Config) -> int:
    """Returns the bytes of zeros that XLA's buffer assignment for a GPU keeps beside the gradients, up to the update.

    The backward loop over the layers begins its gradients with zeros, one array of each shape. If the optimizer also
    returns zeros for a skipped step, XLA keeps those arrays for it. Unrolled layers have none.
    """
    if not config.optimizer._method.returns_zeros or _is_unrolled(config):
        return 0
    return _F32 * sum(map(math.prod, {x.shape for x in jax.tree.leaves(_local_params(config))}))


def _is_unrolled(config: Config) -> bool:
    model = config.model.build()
    return model.layers_unrolled == model.n_layers and config.mesh.fsdp == 1


def _local_size(config: Config) -> int:
    """Returns the number of parameters on one of a worker's devices."""
    return models.num_params(config.model.build()) // config.mesh.devices_of_worker


def _scale_to_workers(
    config: Config, one: MemoryEstimate, workers: int, parameters: int, is_vmapped: bool
) -> MemoryEstimate:
    """Scales the estimate for `one` worker to a device that `workers` workers share.

    They compute all at once if `is_vmapped`, and otherwise in turns. An island is a group of data-parallel workers, its
    members, which have the same parameters. Without rounds there is one island. `parameters` is the model's count.
    """
    method, model_bytes = config.optimizer._method, _F32 * parameters
    members = min(workers, config.mesh.data)
    islands = workers // members
    # An island holds the replicated part of the optimizer's state once, and the rest for each member.
    state, _ = _state_bytes_per_parameter(config, on_gpu=False)
    state_of_island = int(
        parameters * (method.replicated_bytes + members * (state - method.replicated_bytes))
    )

    if is_vmapped:
        busy_islands, busy_workers, state_copies, waiting_gradients = islands, workers, islands, 0
    else:
        busy_islands = busy_workers = 1
        state_copies = islands + 1 if islands > 1 else 1  # The island whose turn it is works on a copy.
        waiting_gradients = members if members > 1 else 0  # Each member's are kept until the exchange.
    # The look-ahead points of the members wait too. That of the busy one is counted among its activations.
    waiting_points = int(max(0, waiting_gradients - 1) * parameters * method.point_bytes)

    # With compression each member of a busy island needs scratch memory, for which the activations make room.
    scratch = busy_islands * members * one.update_bytes if method.compresses or config._bits_in_use else 0
    activations = busy_workers * one.activations_bytes
    density = config.outer.payload_density  # Sparse gossip holds each worker's messages to all of its peers.
    messages = int(islands * config.outer.peers * density * model_bytes) if density < 1 else 0
    return MemoryEstimate(
        parameters_bytes=state_copies * model_bytes,
        gradients_bytes=busy_workers * one.gradients_bytes + waiting_gradients * model_bytes,
        optimizer_bytes=state_copies * state_of_island,
        update_bytes=max(one.update_bytes, scratch - activations) + messages,
        activations_bytes=activations + waiting_points,
        outer_bytes=state_copies * one.outer_bytes,
    )


def _activations_bytes(config: Config, on_gpu: bool) -> int:
    """Estimates the activations saved for the backward pass, plus the peak of the loss or of one layer's backward."""
    model, length, mesh = config.model.build(), config.data.length, config.mesh
    tokens = config.data.padded_batch * config.data.length // (mesh.batch_parts * config.data.accumulate)
    itemsize = _BF16 if model.dtype == "bfloat16" and on_gpu else _F32  # XLA:CPU computes bfloat16 in float32
    layer = _layer_sizes(config, itemsize, on_gpu)
    # These count the entries on one device: of all layers' weights, of the embedding, and of one chunk's logits.
    all_layers = sum(x.size for x in jax.tree.leaves(models.abstract_params(model)["layers"])) / mesh.tensor
    embedding, one_layer = model.vocab_size * model.width / mesh.tensor, all_layers / model.n_layers
    chunk = min(model.loss_chunk or length, length)
    logits = tokens * chunk / length * model.vocab_size / mesh.tensor

    # The backward pass of a layer holds all its intermediate values, and the scores three times.
    backward_peak = tokens * (layer.intermediate_bytes + 3 * _F32 * layer.scores) + itemsize * one_layer
    if not on_gpu:  # logits, their gradient and the vocabulary's ids
        loss_peak = 3 * _F32 * logits
    else:  # logits in float32, their gradient, and the head's weights as they are multiplied
        loss_peak = logits * (_F32 + itemsize) + itemsize * embedding
        if chunk == length:  # Without chunks, the logits' gradient lives into the backward pass.
            backward_peak += itemsize * logits
    saved = tokens * model.n_layers * _saved_bytes_per_token(config, layer, itemsize, on_gpu)
    if mesh.fsdp > 1:  # one layer at a time is gathered, and embedding and head, each with its gradient
        saved += (one_layer + embedding * (1 if model.tied_head else 2)) * (itemsize + _F32)
    elif model.dtype == "bfloat16" and not model.remat:
        saved += _BF16 * all_layers  # as the forward pass cast and concatenated them
    if on_gpu and _is_unrolled(config):
        # The layers' gradients take the place of their activations. XLA reuses about half as much in a round, and beside
        # master weights.
        reused = all_layers * (_BF16 if config.outer.name != "none" or config.optimizer.sharded else _F32)
        return int(max(saved + max(loss_peak, backward_peak) - reused, backward_peak))
    accumulates_unchunked = config.data.accumulate > 1 and chunk == length
    if on_gpu and mesh.fsdp == 1 and (not model.remat or accumulates_unchunked):
        loss_peak -= _F32 * all_layers  # Here XLA makes room for the layers' gradients only after the loss.
    return int(saved + max(loss_peak, backward_peak if on_gpu else 0))


class _LayerSizes(NamedTuple):
    """Holds the sizes of a layer's activations for one token on one device, in entries but for the last."""

    width: int  # of the residual stream
    ff: float  # the hidden layer of the MLP
    queries: float
    keys: float  # as many as the values
    qk_normed: float  # the queries and keys if they are normalized, or else 0
    scores: float  # 0 with a fused attention kernel
    intermediate_bytes: float  # all values that the layer computes, except the scores


def _layer_sizes(config: Config, itemsize: int, on_gpu: bool) -> _LayerSizes:
    """Returns the sizes of a layer's activations. The tensor axis shards all of them but the residual stream."""
    model, tensor = config.model.build(), config.mesh.tensor
    width, ff, heads = model.width, model.ff_width / tensor, model.n_heads / tensor
    queries, keys = heads * model.head_size, model.kv_heads * model.head_size / tensor
    qk_normed = queries + keys if model.has_qk_norm else 0
    scores = 0 if _has_attention_kernel(config, on_gpu) else heads * config.data.length
    # The numbers of arrays are counted in XLA's programs. Those of the model's width include the attention's, which is
    # right if the heads together are as wide as the model. `wider_heads` corrects for other models.
    width_arrays, ff_arrays = 10, 6 if model.family == "gpt" else 4
    wider_heads = 2 * (queries + keys) * (1 - width / (model.n_heads * model.head_size))
    intermediate_bytes = itemsize * (width_arrays * width + ff_arrays * ff + wider_heads + qk_normed)
    return _LayerSizes(width, ff, queries, keys, qk_normed, scores, intermediate_bytes)


def _saved_bytes_per_token(config: Config, layer: _LayerSizes, itemsize: int, on_gpu: bool) -> float:
    """Returns the bytes that the forward pass of a layer saves for the backward pass, for one token.

    Each integer factor is the number of saved arrays of that size, as counted in XLA's programs. After a change to the
    model, count them again with tests/gpu_compile/compile_memory.py, which shows the estimate beside XLA's plan.
    """
    model = config.model.build()
    everything = layer.intermediate_bytes + 4 * _F32 * layer.scores
    if model.remat:  # Only the input is saved. A CPU also holds the one layer that is being recomputed.
        return itemsize * layer.width + (0 if on_gpu else everything / model.n_layers)
    if not on_gpu:
        return everything
    attention = 3 * layer.queries + 2 * layer.keys
    if _is_unrolled(config):  # XLA saves less without a scan over the layers.
        return (
            itemsize * (3 * layer.ff + 5 * layer.width + attention + layer.qk_normed)
            + 2 * _F32 * layer.scores
        )
    # A scan stacks every residual that JAX's derivatives ask for.
    matmul_bytes = itemsize * (6 * layer.ff + 2 * layer.width + attention)
    norm_bytes = 3 * _F32 * (2 * layer.width + layer.qk_normed)
    # The scores are saved before and after the softmax, and with grouped-query attention also transposed.
    float32_scores = 2 if layer.keys < layer.queries else 1
    return matmul_bytes + norm_bytes + layer.scores * (itemsize + _F32 * float32_scores)


def _has_attention_kernel(config: Config, on_gpu: bool) -> bool:
    """Returns whether attention runs in a fused kernel that does not materialize its scores."""
    model = config.model.build()
    if model.attention is not None:
        return model.attention == "cudnn"
    is_masked = config.data.mask_documents and needs_mask(model, config.data.length)
    is_vmapped_mask = is_masked and config.mesh.together  # for which the model avoids cuDNN
    return on_gpu and models.fits_cudnn(model) and not is_vmapped_mask and jax.default_backend() != "tpu"


def _has_fused_update(config: Config) -> bool:
    """Returns whether Triton's kernels compute the update. Without a GPU to ask, they are taken to be installed."""
    optimizer = config.optimizer
    if optimizer.implementation not in ("auto", "triton") or config.mesh.devices_of_worker > 1:
        return False
    if not optimizer._method.takes("implementation"):
        return False
    if capability() is None:
        return True
    return not old_gpu_reason() and not unavailable_reason("triton")


def _scratch_bytes(config: Config, on_gpu: bool) -> int:
    """Estimates the peak scratch memory of the update and its collectives, excluding the gradients."""
    method = config.optimizer._method
    # The bytes per parameter are fitted to XLA's compiled programs by tests/gpu_compile/compile_memory.py.
    if not on_gpu:
        per_parameter: float = _F32
    elif method.scratch_bytes is not None:
        per_parameter = method.scratch_bytes
    elif method.compresses and not _has_fused_update(config):
        per_parameter = 8
    elif config.outer.name != "none":  # the parameters that a round receives
        per_parameter = _F32
    else:
        per_parameter = 1
    extra_bytes = sum(cost.scratch_bytes for cost in _stage_costs(config))
    if method.needs_whole_matrices:  # Muon iterates on all matrices at once, each with three Gram matrices
        stacks = [x.shape for x in jax.tree.leaves(_local_params(config)["layers"]) if x.ndim == 3]
        extra_bytes = max(extra_bytes, 5 * _local_size(config))
        extra_bytes += 3 * _F32 * sum(layers * min(sides) ** 2 for layers, *sides in stacks)
    return extra_bytes + int(per_parameter * _local_size(config))


def _state_bytes_per_parameter(config: Config, on_gpu: bool) -> tuple[float, float]:
    """Returns the optimizer state's bytes per parameter: those on the device, and those that are offloaded."""
    optimizer, workers, method = config.optimizer, config.mesh.data, config.optimizer._method
    # `per_worker` is the state that differs between the workers. Stages precede the optimizer.
    per_worker = method.state_bytes - method.replicated_bytes + method.sharded_bytes / workers
    of_stages = sum(cost.state_bytes for cost in _stage_costs(config)) / _local_size(config)
    total = per_worker + method.replicated_bytes + of_stages

    if optimizer.offload == "off" or not on_gpu or config.outer.name != "none":
        return total, 0
    # The per-worker state is offloaded, and with optimizer.bits so is the float32 residual of the quantization.
    offloaded = per_worker + (_F32 if config._bits_in_use else 0)
    return total - offloaded, offloaded


def _stage_costs(config: Config) -> list[Cost]:
    """Returns what the stages before the optimizer cost for one device's shard."""
    return [stage.cost(_local_params(config), True) for stage in stages_of(config)]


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
    arrays = 1 + has_trace + outer.has_residual  # There is always the anchor.
    size = 0 if outer.name == "none" else _F32 * arrays
    is_offloaded = on_gpu and config.optimizer.offload != "off"
    resident = min(size, _F32) if is_offloaded else size  # One array stays on the device.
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
    changes = what_fits_best(config, available)
    if changes is None:
        lines.append("Here it cannot fit, whatever the workers and micro-batches: take a smaller --config.")
    else:
        need = amount(_needed_bytes(update(config, changes)))
        lines.append(f"Here it fits with {as_flags(changes)} (about {need}), or take a smaller --config.")
    if on_cpu:
        gpus = devices_for(config, config.mesh.devices)
        bytes_per_gpu = estimate_memory(config, on_gpu=True).total_bytes
        card_bytes = bytes_per_gpu / usable_share(bytes_per_gpu)
        platform = " and --mesh.platform auto" if config.mesh.platform == "cpu" else ""
        lines.append(
            f"As it is set it needs a machine with {gpus} GPUs of {amount(card_bytes)} or more{platform}."
        )
    return "\n    ".join(lines)


def _on_cpu(gpu: Device | None) -> bool:
    """Returns whether the run is on CPUs. In this module, `gpu` is the planned card, or None for this machine."""
    return gpu is None and jax.default_backend() == "cpu"


def _memory_limit(gpu: Device | None) -> int | None:
    if gpu:
        return usable_bytes(gpu.memory_bytes)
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
    available = _memory_limit(gpu)
    return available is None or needed <= _SAFE_SHARE * available


def _needed_bytes(config: Config, gpu: Device | None = None) -> int:
    """Returns the bytes needed per device, or on a CPU by all local workers, since they share the host's memory."""
    devices = _device_count(config, gpu)
    sharing = min(devices, jax.local_device_count()) if _on_cpu(gpu) else 1
    estimate = estimate_memory(config, on_gpu=not _on_cpu(gpu), devices=devices)
    # Only the first device holds the buffers for other members.
    return (estimate.total_bytes - estimate.peers_bytes) * sharing + estimate.peers_bytes


def what_fits(config: Config, available: float, gpu: Device | None = None) -> dict[str, Any] | None:
    """Returns the settings to change so that the run fits in `available` bytes, or None if nothing helps.

    Prefers to keep the number of workers, then to avoid recomputation, then few micro-batches.
    """
    axis = "mesh.worker" if config.mesh.data == 1 else "mesh.data"  # that of the workers which may be halved
    batch, has_remat = config.data.global_batch, config.model.build().remat
    current = dotted(config) | {"model.remat": has_remat}
    remat_choices = [True] if has_remat else [False, True]
    for workers, remat in itertools.product(_worker_counts(config, current[axis], gpu), remat_choices):
        shards = workers * config.mesh.batch_parts // current[axis]  # of the batch, with that many workers
        for accumulate in range(config.data.accumulate, batch // shards + 1):
            wanted = {axis: workers, "data.accumulate": accumulate, "model.remat": remat}
            if batch % (shards * accumulate) == 0 and _needed_bytes(update(config, wanted), gpu) <= available:
                return {key: value for key, value in wanted.items() if value != current[key]}
    return None


def what_fits_best(config: Config, available: float, gpu: Device | None = None) -> dict[str, Any] | None:
    """Returns the settings to change so that the run fits with headroom, or else so that it just fits, or
    None.
    """
    return what_fits(config, _SAFE_SHARE * available, gpu) or what_fits(config, available, gpu)


def _worker_counts(config: Config, workers: int, gpu: Device | None) -> Iterator[int]:
    """Yields `workers`, and then its halves as long as they relieve a device: 8, 4, 2 for eight workers on two GPUs."""
    yield workers
    # If the number of workers per device is fixed, fewer workers only mean fewer devices.
    has_fixed_load = 1 < config.mesh.workers_per_device < config.mesh.workers
    is_planned = gpu is not None  # A plan keeps its workers.
    if config._has_lists_per_worker or has_fixed_load or is_planned:
        return
    # Fewer workers help only where they share the memory, and must still be spread evenly over the GPUs.
    separate_memories = 1 if _on_cpu(gpu) else _device_count(config, gpu)
    while separate_memories < config.mesh.devices and workers % (2 * separate_memories) == 0:
        workers //= 2
        yield workers
