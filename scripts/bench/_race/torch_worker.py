"""A worker of race.py in PyTorch: DDP, plain or with a hook, or torchft's DiLoCo. Runs in the environment of torchft.txt.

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
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from examples.torch_hook import CompressState, compress_hook
from scripts.bench._lib.interface import HEADER_BYTES, count_sent
from scripts.bench._race.task import MUON_MOMENTUM, Run, threads
from scripts.bench._race.torch_llama import Llama

_LIGHTHOUSE_PORT = 29510
_TIMEOUT = datetime.timedelta(minutes=10)  # The first worker evaluates while the others wait.


def optimizers(model: Llama, run: Run) -> list[torch.optim.Optimizer]:
    """As in our trainer, norms have no weight decay, and nor has the embedding, which has a rate of its own."""
    matrices, groups = [], dict[tuple[float, float], list[Any]]()
    for name, x in model.named_parameters():
        is_embedding = name.startswith("embed")
        decay = 0.0 if is_embedding or x.ndim == 1 else run.weight_decay
        if run.optimizer == "muon" and name.startswith("layers") and x.ndim == 2:
            matrices.append(x)
        else:
            groups.setdefault((run.embedding_factor if is_embedding else 1.0, decay), []).append(x)
    rest = [{"params": x, "factor": factor, "weight_decay": decay} for (factor, decay), x in groups.items()]
    if not matrices:
        return [torch.optim.AdamW(rest, betas=(run.b1, run.b2), fused=True)]
    same: dict[str, Any] = {"weight_decay": run.weight_decay, "adjust_lr_fn": "match_rms_adamw"}
    muon = torch.optim.Muon([{"params": matrices, "factor": 1.0}], momentum=MUON_MOMENTUM, **same)
    muon.state.update({x: {"momentum_buffer": torch.zeros_like(x).as_subclass(_Wide)} for x in matrices})
    # optax's Muon gives the rest Nesterov's momentum, too, and has no schedule for it.
    return [
        muon,
        torch.optim.NAdam(rest, betas=(run.b1, run.b2), momentum_decay=1e6, decoupled_weight_decay=True),
    ]


class _Wide(torch.Tensor):
    """Keeps Muon in float32, as ours is. It orthogonalises in bfloat16, which takes many CPUs eight times as long."""

    def bfloat16(self, **unused: Any) -> torch.Tensor:
        return self.as_subclass(torch.Tensor)


def in_bfloat16(group: Any, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """DDP refuses this hook by its name unless NCCL is there, although gloo adds bfloat16, too."""
    return default_hooks.bf16_compress_hook(group, bucket)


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


def sent_bytes() -> int:
    """Returns what this worker's link has sent, without the headers of its packets."""
    sent = count_sent()
    return sent.bytes - HEADER_BYTES * sent.packets


@contextlib.contextmanager
def diloco(model: Llama, inner: torch.optim.Optimizer, run: Run, first_host: str) -> Iterator[None]:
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
    lighthouse = LighthouseServer(address, run.workers, quorum_tick_ms=10) if dist.get_rank() == 0 else None
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)
    dist.barrier()
    manager = Manager(
        pg=Narrow(timeout=_TIMEOUT),
        use_async_quorum=False,
        min_replica_size=run.workers,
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
    outer = torch.optim.SGD(
        model.parameters(), run.outer_rate, run.outer_momentum, nesterov=run.outer_momentum > 0
    )
    with DiLoCo(manager, [model], inner, outer, run.local_steps, pin_memory=False, use_bucketization=True):
        yield
    dist.barrier()
    manager.shutdown()
    if lighthouse is not None:
        lighthouse.shutdown()


def main(folder: pathlib.Path) -> None:
    task = json.loads((folder / "task.json").read_text())
    run, rank = Run(**task["run"]), int(os.environ["JAX_PROCESS_ID"])
    address = os.environ["JAX_COORDINATOR_ADDRESS"]
    torch.set_num_threads(threads(run.workers))
    dist.init_process_group("gloo", f"tcp://{address}", _TIMEOUT, run.workers, rank)
    model, text = (
        Llama(dict(np.load(folder / "weights.npz")), task["model"]),
        np.load(folder / "text.npz"),
    )
    batches, rates = torch.tensor(text["train"]).long().chunk(run.workers, 1)[rank], text["rates"].tolist()
    inner, in_rounds = optimizers(model, run), task["form"] == "DiLoCo"
    loss_of = model if in_rounds else ddp(model, task["form"], run.rank)
    loss_of = torch.compile(loss_of) if task["compiled"] else loss_of

    def write(**record: Any) -> None:
        if rank == 0:
            with (folder / "metrics.jsonl").open("a") as file:
                file.write(json.dumps(record) + "\n")

    with diloco(model, inner[-1], run, address.split(":")[0]) if in_rounds else contextlib.nullcontext():
        logged, began, before = 0, time.perf_counter(), sent_bytes()
        for step, (tokens, rate) in enumerate(zip(batches, rates, strict=True), 1):
            model.zero_grad()
            (loss := loss_of(tokens)).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            for optimizer in inner:
                for group in optimizer.param_groups:
                    group["lr"] = group["factor"] * rate
                optimizer.step()
            # DDP compiles once more after it has ordered its buckets.
            if step % run.log_every and (in_rounds or step != 2):
                continue
            tokens_per_sec = (
                (step - logged) * run.workers * tokens[:, 1:].numel() / (time.perf_counter() - began)
            )
            write(
                step=step,
                loss=loss.item(),
                tokens_per_sec=tokens_per_sec,
                bytes_sent_total=sent_bytes() - before,
            )
            if rank == 0 and (step == run.steps or (task["evaluates"] and step % run.evaluate_every == 0)):
                with torch.no_grad():
                    losses = [model(rows).item() for rows in torch.tensor(text["held_out"]).long()]
                write(step=step, validation_loss=np.mean(losses))
            logged, began = step, time.perf_counter()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))
