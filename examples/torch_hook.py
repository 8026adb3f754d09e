"""Implements scape_jax.compress as a communication hook for PyTorch's DDP. It needs only torch, so you can copy it.

    model = torch.nn.parallel.DistributedDataParallel(model)
    model.register_comm_hook(CompressState(bits=2), compress_hook)

Optimizer, clipping and learning rate stay as they were. `scape_jax.plain.compress_step` has the equations. Each bucket takes
two all-to-alls, for which the backward pass waits. The state needs no checkpoint: without it a resumed run lacks about one
step's gradient, and learns the low-rank subspaces again. A hook never sees the full model, so spikes and non-finite
gradients are detected per matrix.
"""

import math
from collections.abc import Generator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import pad

# Special bit widths: uncompressed float32, and a flag that means "nonzero on some worker".
EXACT, FLAGS = 32, 0


class CompressState:
    """Holds residuals and subspaces. `bits` is 1, 2 or 4, and `group` is the process group of the DDP model."""

    def __init__(self, bits: int = 2, group: Any = None):
        if bits not in (1, 2, 4):
            raise ValueError(f"bits must be 1, 2 or 4, got {bits!r}.")
        self.bits, self.group = bits, group
        self.matrices: dict[Tensor, dict[str, Tensor]] = {}


def compress_hook(state: CompressState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Replaces the bucket's gradients by their mean. A non-finite gradient on any worker reaches all."""
    if dist.get_world_size(state.group) > 1:
        with torch.no_grad(), torch.autocast(bucket.buffer().device.type, enabled=False):
            # Matrices of one shape are stacked, since launch overhead dominates small operations.
            dense, stacks = [], dict[torch.Size, dict[Tensor, Tensor]]()
            for parameter, grad in zip(bucket.parameters(), bucket.gradients(), strict=True):
                if grad.ndim < 2 or grad.numel() < 256 or min(len(grad), grad[0].numel()) < 8:
                    dense.append(grad.view(-1))
                else:
                    matrix = grad.flatten(1).T if len(grad) < grad[0].numel() else grad.flatten(1)
                    stacks.setdefault(matrix.shape, {})[parameter] = matrix
            steps = [_average_compressed(state, stack) for stack in stacks.values()] + (
                [_average_dense(dense)] if dense else []
            )
            parts = [next(step) for step in steps]
            results = iter(_quantized_all_reduce([part for local in parts for part in local], state.group))
            for step, local in zip(steps, parts, strict=True):
                step.send([next(results) for _ in local])
    done: torch.futures.Future[Tensor] = torch.futures.Future()
    done.set_result(bucket.buffer())
    return done


def _average_dense(grads: list[Tensor]) -> Generator[list, list, None]:
    """Averages gradients in place in float32. It yields (rows, bits) to all-reduce, and receives (mean, error) of each."""
    ((mean, _),) = yield [(torch.cat(grads).float().view(1, -1, 1), EXACT)]
    for grad, part in zip(grads, mean.flatten().split([len(x) for x in grads]), strict=True):
        grad.copy_(part)
    yield []


def _average_compressed(state: CompressState, grads: dict[Tensor, Tensor]) -> Generator[list, list, None]:
    """Averages (m, n) gradients, m >= n, as low-rank factors plus a quantized rest. It yields as `_average_dense` does."""
    g = torch.stack(list(grads.values())).float()
    _, m, n = g.shape
    memories = [
        state.matrices.get(x) or state.matrices.setdefault(x, _init_matrix_state(g[0])) for x in grads
    ]
    old = {name: torch.stack([memory[name] for memory in memories]) for name in memories[0]}
    (v, v_scale), (u, u_scale), x = _orthonormalize(old["z"]), _orthonormalize(old["y"]), g + old["e"]
    columns = (old["c"] / old["c"].mean(2, True) + 1e-2).sqrt() * _random_signs(old["count"] * n, n, g)
    a = x @ v
    b = x.mT @ u - v @ (a.mT @ u)
    rest = _hadamard_rotate(pad((x - a @ v.mT - u @ b.mT) / columns, (0, -n % 8)))
    flags = pad(torch.cat([x.any(2), x.any(1)], 1).float(), (0, -(m + n) % 8)).view(len(g), -1, 8)
    parts = [(a / v_scale, 4), (b / u_scale, 4), (rest, state.bits)]

    *found, (flags, _), (squares, _) = yield [*parts, (flags, FLAGS), (g.square().sum((1, 2), True), EXACT)]
    flags = flags.reshape(len(g), -1, 1)

    def reconstruct(a: Tensor, b: Tensor, rest: Tensor) -> tuple[Tensor, ...]:
        a, b, rest = a * v_scale, b * u_scale, _hadamard_rotate(rest)[..., :n] * columns
        return (a @ v.mT + u @ b.mT + rest) * flags[:, :m] * flags[:, m : m + n].mT, a, b, rest

    (mean, a, b, rest), (e, *_), norm = *map(reconstruct, *found), squares.sqrt()
    for grad, result in zip(grads.values(), torch.where(norm.isfinite(), mean, torch.nan), strict=True):
        grad.copy_(result)
    inverse = (1 / mean.norm(dim=(1, 2), keepdim=True)).nan_to_num(posinf=0.0)
    mean, a, b, rest = (x * inverse for x in (mean, a, b, rest))
    limit = torch.where(old["usual"] > 0, 8 * old["usual"], norm)
    new = dict(
        count=old["count"] + 1,
        usual=torch.where(norm > 0, torch.maximum(0.95 * old["usual"], norm.minimum(limit)), old["usual"]),
        e=e * (norm <= limit),  # a spike's quantization error would drown the next gradients
        z=0.95 * old["z"] + mean.mT @ a + 1e-6 * v,
        y=0.95 * old["y"] + mean @ b - a @ (v.mT @ b) + 1e-6 * u,
        c=0.95 * old["c"] + rest.square().sum(1, True) + 1e-6 / n,
    )
    for name, x in new.items():
        for memory, value in zip(memories, torch.where(norm.isfinite(), x, old[name]), strict=True):
            memory[name] = value
    yield []


def _init_matrix_state(g: Tensor) -> dict[str, Tensor]:
    m, n = g.shape
    r, s = min(2 * (n // 32), 32), min(2 * math.ceil(n / 32), 48)
    z, y = 1e-6 * _random_signs(0, n * r, g).view(n, r), 1e-6 * _random_signs(0, m * s, g).view(m, s)
    count, usual = g.new_zeros((1, 1), dtype=torch.int64), g.new_zeros((1, 1))
    return dict(count=count, usual=usual, e=torch.zeros_like(g), z=z, y=y, c=g.new_full((1, n), 1e-6))


def _quantized_all_reduce(parts: list[tuple[Tensor, int]], group: Any) -> list[tuple[Tensor, ...]]:
    """Averages each (rows, bits) by a quantized reduce-scatter and all-gather, and returns (mean, local error) for each."""
    workers, rank = dist.get_world_size(group), dist.get_rank(group)
    bits = [b for _, b in parts]
    # Each worker owns a shard of every matrix, so the result does not depend on DDP's buckets.
    padded = (pad(x, (0, 0, 0, -x.shape[1] % workers)) for x, _ in parts)
    shards = [x.unflatten(1, (workers, -1)).transpose(0, 1) for x in padded]
    sent = list(map(_quantize, shards, bits))
    message = torch.cat([x.flatten(1) for x in sent], 1)
    received = torch.empty_like(message)

    def read() -> list[Tensor]:
        pieces = received.split([x[0].numel() for x in sent], 1)
        return [_dequantize(piece.view(x.shape), b) for piece, x, b in zip(pieces, sent, bits, strict=True)]

    dist.all_to_all_single(received, message, group=group)
    # The local shard is not quantized, so its slot in the residual holds the error of the all-gather.
    exact = [(x.sum(0) - x[rank] + local[rank]) / workers for x, local in zip(read(), shards, strict=True)]
    reduced = torch.cat([x.flatten() for x in map(_quantize, exact, bits)])
    # An all-gather would send the same bytes around a ring, and wait for each worker in turn.
    dist.all_to_all_single(received, reduced.repeat(workers, 1), group=group)
    results = []
    for (rows, b), local, codes, wanted, mean in zip(parts, shards, sent, exact, read(), strict=True):
        error = local - _dequantize(codes, b)
        error[rank] = workers * (wanted - mean[rank])
        results.append(tuple(x.transpose(0, 1).flatten(1, 2)[:, : rows.shape[1]] for x in (mean, error)))
    return results


def _quantize(rows: Tensor, bits: int) -> Tensor:
    """Quantizes each row to bytes: its packed codes, followed by its scale."""
    if bits == EXACT or not rows.numel():
        return rows.contiguous().view(torch.uint8) if rows.numel() else rows.byte()
    if bits == FLAGS:
        return sum((rows[..., i, None] > 0).byte() << i for i in range(8))
    size, half = rows.abs(), 2 ** (bits - 1)
    step = size.amax(-1, True) / 7 if bits == 4 else {1: 2.0, 2: 1.248}[bits] * size.mean(-1, True)
    scale = ((2 * step.log2()).round() + 128).clamp(0, 255).byte()
    codes = ((rows / _decode_scale(scale).clamp(min=1e-30)).floor().clamp(-half, half - 1) + half).byte()
    return torch.cat([sum(x << bits * i for i, x in enumerate(codes.chunk(8 // bits, -1))), scale], -1)


def _dequantize(data: Tensor, bits: int) -> Tensor:
    if not data.numel():
        return data.float()
    if bits == EXACT:
        return data.flatten().clone().view(torch.float32).view(*data.shape[:-1], -1)
    if bits == FLAGS:
        return torch.cat([data >> i & 1 for i in range(8)], -1).float()
    codes = torch.cat([data[..., :-1] >> bits * i & 2**bits - 1 for i in range(8 // bits)], -1)
    return (codes.float() - (2**bits - 1) / 2) * _decode_scale(data[..., -1:])


def _decode_scale(scale: Tensor) -> Tensor:
    return torch.exp2((scale.double() - 128) / 2).float() * (scale > 0)


def _random_signs(first: int | Tensor, count: int, like: Tensor) -> Tensor:
    x = (first + torch.arange(count, device=like.device)) % 2**32
    x = (x ^ x >> 16) * 0x85EBCA6B % 2**32
    return 1 - 2 * ((x ^ x >> 13) * 0xC2B2AE35 % 2**32 >> 31).float()


def _orthonormalize(sketch: Tensor) -> tuple[Tensor, Tensor]:
    q, r = torch.linalg.qr(sketch)
    lengths = r.diagonal(dim1=1, dim2=2)[:, None]
    return torch.where(lengths < 0, -q, q), (lengths.abs() / lengths.abs().mean(2, True) + 1e-4).sqrt()


def _hadamard_rotate(rows: Tensor) -> Tensor:
    hadamard = rows.new_ones(1, 1)
    while len(hadamard) < math.gcd(rows.shape[-1], 16):
        hadamard = torch.kron(rows.new_tensor([[1, 1], [1, -1]]) / math.sqrt(2), hadamard)
    return (rows.reshape(-1, len(hadamard)) @ hadamard).view(rows.shape)
