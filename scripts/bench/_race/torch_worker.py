"""A worker of race.py in PyTorch: DDP in bfloat16, or torchft's DiLoCo. Runs in the environment of torchft.txt.

Its folder has task.json, weights.npz and text.npz. It writes metrics.jsonl there as our trainer does.
"""

import contextlib
import datetime
import json
import os
import pathlib
import socket
import sys
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlunsplit

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

from scripts.bench._lib.interface import HEADER_BYTES, count_sent
from scripts.bench._race.torch_llama import Llama

_LIGHTHOUSE_PORT = 29510
_TIMEOUT = datetime.timedelta(minutes=10)  # The first worker evaluates while the others wait.


def adamw(model: Llama, settings: dict[str, Any]) -> torch.optim.Optimizer:
    """As in our trainer, norms have no weight decay, and nor has the embedding, which has a rate of its own."""
    groups = dict[tuple[float, float], list[Any]]()
    for name, x in model.named_parameters():
        is_embedding = name.startswith("embed")
        factor = settings["embedding_factor"] if is_embedding else 1.0
        decay = 0.0 if is_embedding or x.ndim == 1 else settings["weight_decay"]
        groups.setdefault((factor, decay), []).append(x)
    params = [{"params": x, "factor": factor, "weight_decay": decay} for (factor, decay), x in groups.items()]
    return torch.optim.AdamW(params, betas=(settings["b1"], settings["b2"]), fused=True)


def in_bfloat16(group: Any, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """DDP refuses this hook by its name unless NCCL is there, although gloo adds bfloat16, too."""
    return default_hooks.bf16_compress_hook(group, bucket)


def sent_bytes() -> int:
    """Returns what this worker's link has sent, without the headers of its packets."""
    sent = count_sent()
    return sent.bytes - HEADER_BYTES * sent.packets


@contextlib.contextmanager
def diloco(
    model: Llama, inner: torch.optim.Optimizer, settings: dict[str, Any], first_host: str
) -> Iterator[None]:
    """While it lasts, the steps of `inner` exchange after each round, in one all-reduce of bfloat16."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    class Narrow(ProcessGroupGloo):
        def allreduce(self, tensors: list[torch.Tensor], opts: Any) -> Any:
            (work := super().allreduce([narrow := tensors[0].bfloat16()], opts)).wait()
            tensors[0].copy_(narrow)
            return work

    address, own = f"{first_host}:{_LIGHTHOUSE_PORT}", socket.gethostname()
    workers, momentum = dist.get_world_size(), settings["momentum"]
    lighthouse = LighthouseServer(address, workers, quorum_tick_ms=10) if dist.get_rank() == 0 else None
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)
    dist.barrier()
    manager = Manager(
        pg=Narrow(timeout=_TIMEOUT),
        use_async_quorum=False,
        min_replica_size=workers,
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        replica_id=own,
        timeout=_TIMEOUT,
        quorum_timeout=_TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        lighthouse_addr=urlunsplit(("http", address, "", "", "")),
        init_sync=False,  # all start from the same weights
    )
    outer = torch.optim.SGD(model.parameters(), settings["learning_rate"], momentum, nesterov=momentum > 0)
    steps = settings["local_steps"]
    with DiLoCo(manager, [model], inner, outer, steps, pin_memory=False, use_bucketization=True):
        yield
    dist.barrier()
    manager.shutdown()
    if lighthouse is not None:
        lighthouse.shutdown()


def train(folder: pathlib.Path, task: dict[str, Any], first_host: str) -> Iterator[dict[str, Any]]:
    """Trains, and yields the lines of the log. Only the first worker evaluates."""
    rank, workers, text = dist.get_rank(), dist.get_world_size(), np.load(folder / "text.npz")
    batches, rates = torch.tensor(text["train"]).long().chunk(workers, 1)[rank], text["rates"].tolist()
    held_out = torch.tensor(text["held_out"]).long()
    model = Llama(dict(np.load(folder / "weights.npz")), task["model"])
    optimizer, in_rounds = adamw(model, task["optimizer"]), task["exchange"] == "DiLoCo"
    loss_of: Any = model
    if not in_rounds:
        loss_of = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        loss_of.register_comm_hook(None, in_bfloat16)
    loss_of = torch.compile(loss_of) if task["compiled"] else loss_of
    with diloco(model, optimizer, task["outer"], first_host) if in_rounds else contextlib.nullcontext():
        tokens_since, began, sent_before = 0, time.perf_counter(), sent_bytes()
        for step, (tokens, rate) in enumerate(zip(batches, rates, strict=True), 1):
            model.zero_grad()
            loss_of(tokens).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), task["optimizer"]["clip_norm"])
            for group in optimizer.param_groups:
                group["lr"] = group["factor"] * rate
            optimizer.step()
            tokens_since += workers * tokens[:, 1:].numel()
            if step % task["log"]["every"] and step < len(batches):
                continue
            speed = tokens_since / (time.perf_counter() - began)
            yield {"step": step, "tokens_per_sec": speed, "bytes_sent_total": sent_bytes() - sent_before}
            if rank == 0 and task["eval"]["every"]:
                with torch.no_grad():
                    losses = [model(x).item() for x in held_out]
                yield {"step": step, "validation_loss": np.mean(losses)}
            tokens_since, began = 0, time.perf_counter()


def main(folder: pathlib.Path) -> None:
    task = json.loads((folder / "task.json").read_text())
    address = os.environ["JAX_COORDINATOR_ADDRESS"]
    rank, workers = int(os.environ["JAX_PROCESS_ID"]), int(os.environ["JAX_NUM_PROCESSES"])
    torch.set_num_threads(task["threads"])
    dist.init_process_group("gloo", f"tcp://{address}", _TIMEOUT, workers, rank)
    for line in train(folder, task, address.split(":")[0]):
        if rank == 0:
            with (folder / "metrics.jsonl").open("a") as file:
                file.write(json.dumps(line) + "\n")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))
