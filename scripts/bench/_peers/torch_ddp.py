"""PyTorch's DDP with each of the hooks that the benches compare."""

from typing import Any

import torch
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from examples.torch_hook import CompressState, compress_hook
from scripts.bench._race.torch_worker import in_bfloat16


def ddp(model: torch.nn.Module, exchange: str, rank: int) -> Any:
    """exchange: float32, bfloat16, compress, or PowerSGD, which takes the `rank`."""
    # PowerSGD waits for three collectives in each bucket, so one bucket has the fewest round trips.
    buckets: dict[str, Any] = {"bucket_cap_mb": 1e4} if exchange == "PowerSGD" else {}
    wrapped = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, **buckets)
    if exchange == "bfloat16":
        wrapped.register_comm_hook(None, in_bfloat16)
    elif exchange == "compress":
        wrapped.register_comm_hook(CompressState(overlap=True), compress_hook)
    elif exchange == "PowerSGD":
        state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2, orthogonalization_epsilon=1e-8)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped
