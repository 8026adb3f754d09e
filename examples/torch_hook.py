"""Implements scape_jax.compress as a communication hook for PyTorch's DDP. It needs only torch, so you can copy it.

    model = torch.nn.parallel.DistributedDataParallel(model)
    model.register_comm_hook(CompressState(bits=2, overlap=True), compress_hook)

Optimizer, clipping and learning rate stay as they were. docs/pytorch.md has recipes for trainers and FSDP2, and
`scape_jax.plain.compress_step` has the equations and their letters. Tensors hold stacks of K matrices (m, n) with m >= n.
Each of the W workers owns one block of rows of every matrix, so the rule does not depend on DDP's buckets.
"""

import copy
import functools
import math
import socket
import warnings
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn.functional import pad

# These bound the temporary memory. A chunk shares its collectives, and at most three chunks are in flight.
_STACK_ENTRIES, _CHUNK_ENTRIES = 1 << 22, 1 << 24
_MAX_ENTRY = 2.0**56  # larger entries count as not finite, since sums of their squares would overflow
_STEP_SIZES = {1: 1.596, 2: 0.996, 4: 0.45}  # by bits, for entries with a root mean square of 1
_TAG = 0x5CA9  # keeps our messages apart from the program's own
_compile = functools.cache(lambda stage: torch.compile(stage, dynamic=True))  # for all shapes at once


class CompressState:
    """Holds one rank's residuals and sketches. `sent_bytes` counts what it has sent to other workers.

    If you wrap a module in DDP again, with other options, give it a new state.

    Args:
      bits: 1, 2 or 4, for each entry of the remainder.
      group: the process group of the DDP model. In a subgroup, every rank is a worker.
      node: by default the host's name. If there are several nodes, each is one worker, whose first rank sends for it.
        The groups for nodes inherit the timeout of `group`, and only one communicates at a time, as NCCL requires.
      compiled: whether to use torch.compile. If that fails, the hook warns and runs eagerly.
      overlap: whether to exchange during the backward pass, alike on all ranks. Only the last bucket then completes the
        futures, so a step hangs if a wrapping hook waits for one, or with DDP's `skip_all_reduce_unused_params`.
    """

    _SAVED = "matrices", "sent_bytes", "_step", "_peak_norm", "_keep_residual", "_bucket", "_squares"

    def __init__(
        self,
        bits: int = 2,
        group: Any = None,
        *,
        node: str | None = None,
        compiled: bool = False,
        overlap: bool = False,
    ):
        if bits not in _STEP_SIZES:
            raise ValueError(f"bits must be 1, 2 or 4, got {bits!r}.")
        self.bits, self.group, self._node, self._compiled, self._overlap = (
            bits,
            group,
            node,
            compiled,
            overlap,
        )
        self.sent_bytes, self._step, self._restored_step = 0, 0, -1
        self.matrices: dict[str, list[Tensor]] = {}  # the residual E and the sketches Z and Y
        self._peak_norm, self._keep_residual = torch.zeros(()), torch.ones((), dtype=torch.bool)
        self._bucket, self._squares = -1, list[Tensor]()  # the open step's latest bucket and squared norms
        self._pipeline: _Pipeline | None = None

    def state_dict(self) -> dict[str, Any]:
        """Returns what this rank needs to resume. Every rank saves its own, since their residuals differ."""
        return {name.lstrip("_"): copy.copy(getattr(self, name)) for name in self._SAVED}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Resumes from the `state_dict` of the same rank, model and DDP options."""
        vars(self).update({name: copy.copy(saved[name.lstrip("_")]) for name in self._SAVED})
        self._restored_step = self._step

    def __getstate__(self) -> dict[str, Any]:
        if self.group not in (None, dist.group.WORLD):
            raise TypeError("A process group cannot be pickled. Save the state_dict() of this CompressState.")
        return vars(self) | {"group": None, "_pipeline": None, "_restored_step": self._step}

    def __setstate__(self, saved: dict[str, Any]) -> None:
        # Version 0.2 keyed its matrices by parameter objects, which match nothing after unpickling.
        vars(self).update(saved if "_step" in saved else saved | vars(CompressState(saved["bits"])))


def compress_hook(state: CompressState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Replaces the bucket's gradients by their mean. Without `overlap`, the future is already complete."""
    buffer, parameters = bucket.buffer(), bucket.parameters()
    pipeline = state._pipeline = state._pipeline or _Pipeline(state, buffer.device)
    # DDP rebuilds its buckets after the first step, so a parameter is named by its place in that step.
    names = [pipeline.names.setdefault(x, f"{bucket.index()}.{len(pipeline.names)}") for x in parameters]
    grads = {} if buffer.is_sparse else dict(zip(names, bucket.gradients(), strict=True))
    return pipeline.submit([buffer], grads, bucket.index(), bucket.is_last())


def average_gradients(state: CompressState, gradients: Iterable[Tensor]) -> None:
    """Averages all of a step's gradients in place, without DDP. Pass them in the same order in every step."""
    grads = {str(i): x for i, x in enumerate(gradients)}
    if not grads or any(x is None or x.is_sparse or not x.is_contiguous() for x in grads.values()):
        raise ValueError("gradients must be one or more dense, contiguous tensors.")
    state._pipeline = state._pipeline or _Pipeline(state, grads["0"].device)
    state._pipeline.submit(list(grads.values()), grads, index=0, is_last=True).wait()


class _Pipeline:
    """Overlaps exchanges with the backward pass. Each is a generator that pauses after it has started a collective.

    Every new chunk advances the earlier ones by a stage, so all ranks start their collectives in one order and from one
    thread. Callbacks of futures would start them in the order in which messages happen to arrive.
    """

    def __init__(self, state: CompressState, device: torch.device):
        self.state, self.device, self.ranks = state, device, dist.get_world_size(state.group)
        self.group, self.node_group, self.workers = _worker_groups(state, device)
        self.worker = dist.get_rank(self.group)  # -1 if another rank sends for this node
        self.backend = torch.get_device_module(device)
        self.stream = self.backend.Stream(device.index)  # so that the backward pass never waits for the link
        self.names: dict[Tensor, str] = {}
        self.exchanges: list[Iterator[bool]] = []
        self.active_group, self.pending = self.group, list[Any]()  # all pending work is of this group
        self.buckets: list[tuple[Future[Tensor], list[Tensor]]] = []

    def submit(self, buffers: list[Tensor], grads: dict[str, Tensor], index: int, is_last: bool) -> Future:
        """Starts to average `grads`, which are views of `buffers`."""
        # A future that knows its device makes the consumer's stream wait for ours.
        future: Any = Future(devices=[] if self.device.index is None else [self.device])
        self.buckets.append((future, buffers))
        self.stream.wait_stream(self.backend.current_stream(self.device))
        no_autocast = torch.autocast(self.device.type, enabled=False)
        with self.backend.stream(self.stream), torch.no_grad(), no_autocast:
            if index <= self.state._bucket:  # the previous step skipped its last bucket
                self._end_step()
            self.state._bucket = index
            if buffers[0].is_sparse:
                self._advance(self._average_sparse(buffers[0]))
            elif self.ranks > 1:
                for x in buffers if self.node_group else ():
                    self._switch_group(self.node_group)
                    dist.reduce(x.mul_(self.workers / self.ranks), group=self.node_group, group_dst=0)
                for chunk in _batches(_pieces(grads), _CHUNK_ENTRIES) if self.worker >= 0 else ():
                    self._advance(self._average_chunk(chunk))
            if is_last or not self.state._overlap:
                self._complete_futures(is_last)
        if self.node_group and not self.buckets:  # DDP may now use its group, as for unused parameters
            self.backend.current_stream(self.device).wait_stream(self.stream)
        return future

    def _switch_group(self, group: Any) -> None:
        """Waits for the work of another group, since concurrent NCCL communicators can deadlock."""
        if group is not self.active_group:
            self._wait(self.pending)
        self.active_group = group

    def _wait(self, works: list[Any]) -> None:
        for work in [x for x in works if x in self.pending]:  # gloo hangs in a second wait for a message
            self.pending.remove(work)
            work.wait()  # with NCCL only the stream waits

    def _advance(self, *new: Iterator[bool]) -> None:
        started = [x for x in new if next(x)]  # first, so that the link is busy while the others compute
        self.exchanges = [x for x in self.exchanges if next(x, False)] + started

    def _end_step(self) -> None:
        state = self.state
        if state._squares:
            # The residual of a spike would swamp the next gradients, as would that of a loss scale that overflowed.
            peak, *squares = (_fetch(x, self.device) for x in (state._peak_norm, *state._squares))
            norm = torch.stack(squares).sum().sqrt()
            limit, is_finite = torch.where(peak > 0, 8 * peak, norm), norm.isfinite()
            state._keep_residual = is_finite & (norm <= limit)
            state._peak_norm = norm.minimum(limit).maximum(0.95 * peak).where(is_finite & (norm > 0), peak)
        state._step, state._bucket, state._squares = state._step + 1, -1, []

    def _complete_futures(self, is_last: bool) -> None:
        while self.exchanges:
            self._advance()
        if is_last:
            self._end_step()
        for future, buffers in self.buckets:
            for x in buffers if self.node_group and not buffers[0].is_sparse else ():
                dist.broadcast(x, group=self.node_group, group_src=0)
            future.set_result(buffers[0])
        self.buckets = []

    def _average_sparse(self, grad: Tensor) -> Iterator[bool]:
        """Sends the rows that were used uncompressed, as DDP does."""
        rows = grad.div_(self.ranks).coalesce()
        self.state.sent_bytes += (self.ranks - 1) * (rows.indices().nbytes + rows.values().nbytes)
        self._switch_group(self.state.group)
        work = dist.all_reduce(grad, group=self.state.group, async_op=True)
        self.pending.append(work)
        yield True
        self._wait([work])

    def _average_chunk(self, chunk: dict[str, Tensor]) -> Iterator[bool]:
        """Runs a reduce-scatter and an all-gather, both as all-to-alls, since a ring waits for each worker in turn."""
        vectors, stacks = [x for x in chunk.values() if x.ndim == 1], []
        entries = _STACK_ENTRIES // (4 if self.device.type == "cpu" else 1)  # to stay in a CPU's cache
        for shape in dict.fromkeys(x.shape for x in chunk.values() if x.ndim == 2):
            alike = ((name, x) for name, x in chunk.items() if x.shape == shape)
            stacks += [_Stack(self.state, x, self.workers) for x in _batches(alike, entries)]
        messages = [x.encode() for x in stacks]
        exact = torch.cat([*vectors, torch.zeros(1, device=self.device)]).float()
        exact[-1:] = exact.square().sum() + sum(x.squares for x in stacks)
        shards = _shard(exact.view(1, -1, 1), self.workers)[0, ..., 0]

        shards, *messages = yield from self._all_to_all([shards.view(torch.uint8), *messages])
        mean = shards.flatten().view(torch.float32).view(self.workers, -1).mean(0, keepdim=True)
        messages = [x.reduce(message, self.worker) for x, message in zip(stacks, messages, strict=True)]

        shards, *messages = yield from self._all_to_all([mean.view(torch.uint8), *messages])
        *means, squares = shards.flatten().view(torch.float32)[: len(exact)].split([*map(len, vectors), 1])
        self.state._squares.append(squares.clone())
        for vector, mean in zip(vectors, means, strict=True):
            vector.copy_(mean)
        while stacks:
            stacks.pop().decode(messages.pop())

    def _all_to_all(self, messages: list[Tensor]) -> Generator[bool, None, Sequence[Tensor]]:
        """Exchanges bytes that have a row for each worker, or one row for all."""
        sent = torch.cat([x.expand(self.workers, -1) for x in messages], 1)
        received, others = sent.clone(), [i for i in range(self.workers) if i != self.worker]
        self._switch_group(self.group)
        if sent.is_cpu:  # gloo's all-to-all sends before it offers to receive, so two ranks would take turns
            works = [dist.irecv(received[i], group=self.group, tag=_TAG, group_src=i) for i in others]
            works += [dist.isend(sent[i], group=self.group, tag=_TAG, group_dst=i) for i in others]
        else:
            works = [dist.all_to_all_single(received, sent, group=self.group, async_op=True)]
        self.state.sent_bytes += sent[1:].numel()
        self.pending += filter(None, works)
        yield True
        self._wait(works)
        return received.split([x.shape[1] for x in messages], 1)


def _worker_groups(state: CompressState, device: torch.device) -> tuple[Any, Any, int]:
    """Returns the group that compresses, this node's group or None, and the number of workers."""
    ranks = dist.get_world_size(state.group)
    if ranks <= 2 or ranks < dist.get_world_size():  # only all ranks together can make groups
        return state.group, None, ranks
    name = socket.gethostname() if state._node is None else str(state._node)
    hashes = torch.zeros(ranks, dtype=torch.int64, device=device)
    hashes[dist.get_rank()] = zlib.crc32(name.encode())
    dist.all_reduce(hashes, group=state.group)
    nodes: dict[int, list[int]] = {}
    for rank, node in enumerate(hashes.tolist()):
        nodes.setdefault(node, []).append(rank)
    if len(nodes) in (1, ranks):
        return state.group, None, ranks
    options = {"backend": dist.get_backend(state.group), "timeout": _timeout(state.group, device)}
    node_group, _ = dist.new_subgroups_by_enumeration(list(nodes.values()), **options)
    return dist.new_group([x[0] for x in nodes.values()], **options), node_group, len(nodes)


def _timeout(group: Any, device: torch.device) -> Any:
    """Returns a group's timeout, which new groups do not inherit and for which torch has no public getter."""
    known: Any = group or dist.group.WORLD  # the types of torch lack these attributes
    try:
        return known._get_backend(device).options._timeout
    except AttributeError, RuntimeError:  # not every backend has options
        return known.get_group_store().timeout  # the same, unless the program made its own store


def _pieces(grads: dict[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Cuts gradients into named views of bounded size: tall matrices, and vectors that travel uncompressed."""
    for name, grad in grads.items():
        shape, size, parts = grad.shape, grad.numel(), [grad.view(-1)]
        if grad.ndim > 2 and min(shape[-2:]) >= 8 and max(shape[-2:]) >= 64:  # fused experts
            parts = list(grad.view(-1, *shape[-2:]))
        elif size >= 256:  # a convolution becomes a matrix that is as square as possible
            rows = max((math.prod(shape[:i]) for i in range(grad.ndim)), key=lambda n: min(n, size // n))
            parts = [grad.view(rows, -1)] if min(rows, size // rows) >= 8 else parts
        while parts and parts[0].numel() > _STACK_ENTRIES:
            parts = [half for x in parts for half in x.chunk(2, x.shape.index(max(x.shape)))]
        for i, x in enumerate(parts):
            yield f"{name}.{i} of {tuple(shape)}", x.mT if len(x) < x.shape[-1] else x


def _batches(pieces: Iterable[tuple[str, Tensor]], max_entries: int) -> list[dict[str, Tensor]]:
    batches, room = list[dict[str, Tensor]](), -1
    for name, x in pieces:
        if x.numel() > room:
            batches.append({})
            room = max_entries
        batches[-1][name] = x
        room -= x.numel()
    return batches


class _Message(NamedTuple):
    """Holds unpacked codes in uint8, as (K, rows, columns) or as the workers' shards (K, W, rows / W, columns)."""

    a: Tensor
    a_scales: Tensor
    b: Tensor
    b_scales: Tensor
    rest: Tensor
    row_scales: Tensor
    column_scales: Tensor  # a row for each block
    row_flags: Tensor  # whether a line is active, and whether it has a non-finite entry
    column_flags: Tensor


class _Stack:
    """Takes matrices of one shape through an exchange, and holds their tensors between the pure stages."""

    def __init__(self, state: CompressState, grads: dict[str, Tensor], workers: int):
        self.state, self.grads, self.workers = state, grads, workers
        self.widths = 4, 8, 4, 8, state.bits, 8, 8, 1, 1  # the bits of each field of a message

    def encode(self) -> Tensor:
        states = [_matrix_state(self.state, name, x) for name, x in self.grads.items()]
        residual, self.z, self.y = map(torch.stack, zip(*states, strict=True))
        self.bases = *_basis(self.z), *_basis(_shard(self.y, self.workers).flatten(1, 2))
        blocks = (_shard(x, self.workers) for x in (torch.stack([*self.grads.values()]).float(), residual))
        keep = _fetch(self.state._keep_residual, residual.device)
        message, self.x, self.error, self.squares = self._run(_encode, *blocks, keep, self.state.bits)
        shards = [_shard(x, self.workers) for x in message]
        self.rows, self.shapes = [x.shape[1] for x in message], [x[:, 0].shape for x in shards]
        return _pack([x.transpose(0, 1) for x in shards], self.widths)

    def reduce(self, data: Tensor, worker: int) -> Tensor:
        received, error = _Message(*_unpack(data, self.shapes, self.widths)), self.error[:, worker]
        message, self.error[:, worker], error_b = self._run(_reduce, received, error.clone(), self.state.bits)
        owned = self.error.flatten(1, 2)[..., worker * error_b.shape[1] : (worker + 1) * error_b.shape[1]]
        owned += self.bases[2] @ error_b[:, : owned.shape[2]].mT  # U times the error of its rows of B
        return _pack([x[None] for x in message], self.widths)

    def decode(self, data: Tensor) -> None:
        shards, m = _unpack(data, self.shapes, self.widths), self.y.shape[1]
        message = _Message(*(x.flatten(1, 2)[:, :rows] for x, rows in zip(shards, self.rows, strict=True)))
        mean, residual, a, b = self._run(_decode, message, self.x, self.error, self.state.bits)
        z, y = self.z, self.y
        if self.state._step < 16 or self.state._step % 4 == 0:
            z, y = _refresh_sketches(z, y, mean[:, :m], a[:, :m], b, self.bases[0])
        # Inactive lines leave the sketches, so that the next step does not swamp them.
        z, y = z * message.column_flags.amax(2, True), y * message.row_flags[:, :m].amax(2, True)
        for i, (name, grad) in enumerate(self.grads.items()):
            grad.copy_(mean[i, :m])
            self.state.matrices[name] = [residual[i, :m], z[i], y[i]]

    def _run(self, stage: Callable, *arguments: Any) -> Any:
        if self.state._compiled:
            try:
                return _compile(stage)(self.bases, *arguments)
            except Exception as error:  # the compiler's errors have no public base class
                warnings.warn(f"torch.compile failed, so the hook runs eagerly: {error}", stacklevel=1)
                self.state._compiled = False
        return stage(self.bases, *arguments)


def _matrix_state(state: CompressState, name: str, grad: Tensor) -> list[Tensor]:
    if name in state.matrices:
        return [_fetch(x, grad.device) for x in state.matrices.pop(name)]
    if state._restored_step == state._step > 0:
        raise ValueError(
            "The loaded state_dict belongs to another model, other nodes or other DDP options. Load it with the setup "
            "that saved it, or start with a new CompressState."
        )
    m, n = grad.shape
    shapes = (m, n), (n, min(2 * (n // 32), 32)), (m, min(2 * math.ceil(n / 32), 48))
    return [grad.new_zeros(shape, dtype=torch.float32) for shape in shapes]


def _fetch(x: Tensor, device: torch.device) -> Tensor:
    """Readies state for our stream. The stream that loaded it must not reuse its memory before ours has read it."""
    if x.is_cuda:
        x.record_stream(torch.cuda.current_stream(x.device))
    return x.to(device, non_blocking=x.is_cpu)


def _encode(bases: Sequence[Tensor], blocks: Tensor, residual: Tensor, keep: Tensor, bits: int) -> tuple:
    """Returns a worker's message, its gradient plus residual, the quantization error and the gradient's squared norm."""
    v, v_scales, u, u_scales = bases
    finite = blocks.flatten(1, 2).abs().lt_(_MAX_ENTRY)  # on a CPU, masks of floats are faster than bools
    x = blocks.addcmul(residual, keep.float()).flatten(1, 2).nan_to_num_().mul_(finite)
    nonfinite = {axis: finite.amin(axis) == 0 for axis in (2, 1)}
    squares = blocks.norm(dim=3).square().sum().where(~nonfinite[1].any(), torch.nan)
    # Each part is taken from what the quantized parts before it have left, and so corrects their errors.
    *sent_a, a = _quantize_factor(x @ v, v_scales)
    *sent_b, b = _quantize_factor((u.mT @ x).mT - v @ (a.mT @ u), u_scales)
    rest = (torch.cat([a, u], 2) @ -torch.cat([v, b], 2).mT).add_(x)
    # A line is inactive if it is zero, or so weak that the errors of the factors swamp it.
    margin = (x * x).addcmul_(rest, rest, value=-0.25)
    flags = [torch.stack([margin.sum(axis) > 0, nonfinite[axis]], 2).byte() for axis in (2, 1)]
    *sent_rest, error = _quantize_blocks(rest.view_as(blocks), bits)
    return _Message(*sent_a, *sent_b, *(y.flatten(1, 2) for y in sent_rest), *flags), x, error, squares


def _reduce(bases: Sequence[Tensor], shards: _Message, own_error: Tensor, bits: int) -> tuple:
    """Requantizes the mean of an owner's shards. Returns it, and W times the errors of the remainder and of B."""
    (v, v_scales, _, u_scales), workers = bases, shards.rest.shape[1]
    mean_a = _dequantize_factor(shards.a, shards.a_scales).mean(1) * v_scales
    mean_b = _dequantize_factor(shards.b, shards.b_scales).mean(1) * u_scales
    (*sent_a, a), (*sent_b, b) = _quantize_factor(mean_a, v_scales), _quantize_factor(mean_b, u_scales)
    total = _dequantize_blocks(shards.rest, shards.row_scales, shards.column_scales, bits).sum(1)
    # A worker owns the same rows of A and of the remainder, so the remainder can correct A again.
    mean = total.add_(own_error).baddbmm_(mean_a - a, v.mT, beta=1 / workers)
    *sent_rest, error = _quantize_blocks(mean, bits)
    flags = [shards.row_flags.amax(1), shards.column_flags.amax(1)]
    return _Message(*sent_a, *sent_b, *sent_rest, *flags), error.mul_(workers), workers * (mean_b - b)


def _decode(bases: Sequence[Tensor], message: _Message, x: Tensor, error: Tensor, bits: int) -> tuple:
    """Returns the mean gradient, the new residual, and the factors A and B."""
    v, v_scales, u, u_scales = bases
    a = _dequantize_factor(message.a, message.a_scales) * v_scales
    b = _dequantize_factor(message.b, message.b_scales) * u_scales
    codes, row_scales = message.rest.view_as(error), message.row_scales.view_as(error[..., :1])
    rest = _dequantize_blocks(codes, row_scales, message.column_scales[:, :, None], bits).flatten(1, 2)
    mean = rest.baddbmm_(torch.cat([a, u], 2), torch.cat([v, b], 2).mT)
    rows, columns = message.row_flags.float(), message.column_flags.mT.float().contiguous()
    active, finite = rows[..., :1] * columns[:, :1], torch.maximum(1 - rows[..., 1:], 1 - columns[:, 1:])
    mean.mul_(active).mul_(finite).div_(finite)  # 0 / 0 puts NaN where a non-finite row and column cross
    return mean, x.lerp(error.flatten(1, 2), active), a, b


def _quantize_factor(x: Tensor, column_scales: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Rounds each row to 15 levels. Returns the codes, the rows' scales, and the rounded factor."""
    x = x / column_scales
    scales = _encode_scale(x.abs().amax(2, True) / 6.3 if x.shape[2] else x)
    step = _decode_scale(scales)
    # Means of quantized values often lie halfway between two levels, where rounding errors must not decide.
    levels = x.div_(step.clamp(min=1e-37)).add_(0.499).floor_().clamp_(-7, 7)
    return (levels + 7).byte(), scales, levels * step * column_scales


def _dequantize_factor(codes: Tensor, scales: Tensor) -> Tensor:
    return (codes.float() - 7) * _decode_scale(scales)


def _quantize_blocks(x: Tensor, bits: int) -> tuple[Tensor, ...]:
    """Rounds to 2^bits levels. Returns the codes, the scales of the rows and of the columns, and the error in place of x."""
    squares, half = x * x, 2 ** (bits - 1)
    column_scales = _encode_scale(squares.mean(-2, True).sqrt())
    columns = _decode_scale(column_scales)
    rows = (squares.sum(-1, True) / columns.square().sum(-1, True)).sqrt()
    row_scales = _encode_scale(_STEP_SIZES[bits] * rows)
    rows = _decode_scale(row_scales)
    levels = (x / columns.clamp(min=1e-30)).div_(rows.clamp(min=1e-30)).floor_().clamp_(-half, half - 1)
    codes = levels.char().add_(half).view(torch.uint8)
    return codes, row_scales, column_scales, x.addcmul_(levels.add_(0.5).mul_(rows), columns, value=-1)


def _dequantize_blocks(codes: Tensor, row_scales: Tensor, column_scales: Tensor, bits: int) -> Tensor:
    levels = codes.float().sub_((2**bits - 1) / 2)
    return levels.mul_(_decode_scale(row_scales)).mul_(_decode_scale(column_scales))


def _encode_scale(scale: Tensor) -> Tensor:
    """Rounds to a power of sqrt(2) in one byte. Zero and non-finite scales become the byte 0."""
    return ((2 * scale.log2()).round() + 128).nan_to_num(0, 0, 0).clamp(0, 255).byte()


def _decode_scale(byte: Tensor) -> Tensor:
    """Computes in float64, so that every processor rounds to the same float32."""
    return ((byte.double() - 128) * (math.log(2) / 2)).exp().float() * (byte > 0)


def _basis(sketch: Tensor) -> tuple[Tensor, Tensor]:
    """Runs shifted Cholesky QR on normalized columns, and returns Q and the root of R's relative diagonal."""
    x, identity = sketch.double(), torch.eye(sketch.shape[2], device=sketch.device, dtype=torch.float64)
    gram = x.mT @ x  # the rounding errors of TF32 would exceed the shift
    norms = gram.diagonal(dim1=1, dim2=2)[:, None].sqrt()
    inverse_norms = (1 / norms).where(norms > 1e-18, 0)
    # Unlike `cholesky`, this does not make the host wait for an error code.
    lower, _ = torch.linalg.cholesky_ex(gram * inverse_norms * inverse_norms.mT + 1e-4 * identity)
    inverse = torch.linalg.solve_triangular(lower, identity * inverse_norms, upper=False)
    power = norms * lower.diagonal(dim1=1, dim2=2)[:, None]
    return (x @ inverse.mT).float(), (power / (power.mean(2, True) + 1e-30) + 1e-4).sqrt().float()


def _refresh_sketches(z: Tensor, y: Tensor, mean: Tensor, a: Tensor, b: Tensor, v: Tensor) -> list[Tensor]:
    """Adds a power iteration on the normalized mean to each sketch."""
    inverse_norm = mean.square().nansum((1, 2), True).rsqrt().nan_to_num(posinf=0)
    left, right = a * inverse_norm + _probe(a[0]), b * inverse_norm + _probe(b[0])
    updates = (left.mT @ mean).mT, mean @ right - a @ (v.mT @ right)
    return [0.8 * old + (x * inverse_norm).nan_to_num() for old, x in zip((z, y), updates, strict=True)]


def _probe(like: Tensor) -> Tensor:
    """Returns small random signs from MurmurHash3's finalizer, which seed the sketches alike on all workers."""
    x = torch.arange(like.numel(), device=like.device).view(like.shape)
    x = (x ^ x >> 16) * 0x85EBCA6B & 0xFFFFFFFF
    return (1 - 2 * ((x ^ x >> 13) * 0xC2B2AE35 >> 31 & 1)).float() * (1e-3 / math.sqrt(len(like)))


def _shard(x: Tensor, workers: int) -> Tensor:
    """Cuts (K, rows, columns) into (K, W, rows / W, columns), padded with zeros."""
    missing = -x.shape[1] % workers
    return (pad(x, (0, 0, 0, missing)) if missing else x).unflatten(1, (workers, -1))


def _pack(fields: Sequence[Tensor], widths: Sequence[int]) -> Tensor:
    """Packs codes (W, ...) into bytes (W, size). Codes that share a byte are far apart, so that this vectorizes."""
    packed = []
    for x, bits in zip(fields, widths, strict=True):
        first, *others = _shard(x.flatten(1)[..., None], 8 // bits)[..., 0].unbind(1)
        for i, other in enumerate(others, 1):
            first = first.add(other, alpha=1 << bits * i)
        packed.append(first)
    return torch.cat(packed, 1)


def _unpack(data: Tensor, shapes: Sequence[torch.Size], widths: Sequence[int]) -> Iterator[Tensor]:
    """Inverts `_pack`, and yields each field as (K, W, ...)."""
    for shape, bits in zip(shapes, widths, strict=True):
        x, data = data.tensor_split([math.ceil(shape.numel() * bits / 8)], 1)
        if bits < 8:
            x = torch.cat([x >> shift for shift in range(0, 8, bits)], 1) & 2**bits - 1
        yield x[:, : shape.numel()].unflatten(1, shape).transpose(0, 1).contiguous()
