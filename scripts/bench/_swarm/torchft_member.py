"""A member of swarm.py that trains by torchft's DiLoCo, set up as in torchft's `train_diloco.py`, with gloo.

The model is the bench's Llama with the same initial weights, and keeps the layout of its leaves, so that JAX evaluates both
sides. Runs in an environment of its own (`torchft.txt`).
"""

import datetime
import time
from typing import Any
from urllib.parse import urlunsplit

import torch
from torchft import Manager, ProcessGroupGloo
from torchft.checkpointing.http_transport import HTTPTransport
from torchft.local_sgd import DiLoCo

from scripts.bench._lib.torch_llama import Llama
from scripts.bench._swarm.task import B2, WARM_UP_STEPS, WEIGHT_DECAY, Member


def make_manager(member: Member, parts: dict[str, Any], port: int) -> Manager:
    """Connects to the lighthouse. A member that joins gets the state of these parts from another."""

    def load(states: dict[str, Any]) -> None:
        for name, part in parts.items():
            part.load_state_dict(states[name])

    timeout = datetime.timedelta(seconds=10)
    return Manager(
        pg=ProcessGroupGloo(timeout=timeout),
        use_async_quorum=False,
        min_replica_size=1,
        load_state_dict=load,
        state_dict=lambda: {name: part.state_dict() for name, part in parts.items()},
        replica_id=f"member_{member.number}",
        timeout=3 * timeout,
        checkpoint_transport=HTTPTransport(timeout=timeout, num_chunks=0),
        rank=0,
        world_size=1,
        store_addr=member.address,
        store_port=port,
        lighthouse_addr=urlunsplit(("http", member.join, "", "", "")),
        init_sync=False,  # all start from the same weights
    )


def main(member: Member) -> None:
    torch.set_num_threads(1)
    task, model = member.task, Llama(member.weights(), member.options["model"])
    inner = torch.optim.AdamW(model.parameters(), betas=(0.9, B2), weight_decay=WEIGHT_DECAY, fused=True)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    model(torch.tensor(member.batches(0)[0]).long()).backward()  # the first step is slow
    store = torch.distributed.TCPStore(member.address, 0, is_master=True, wait_for_workers=False)
    member.wait_for_start()
    manager = make_manager(member, {"model": model, "inner": inner}, store.port)
    row: dict[str, Any] = {}

    def pace(*unused: object) -> None:
        """Runs before DiLoCo's own hook, in which a round's last step exchanges."""
        row["steps"] += 1
        if row["steps"] == task.local_steps:
            time.sleep(max(0.0, row["start"] + task.round_secs - time.monotonic()))
            row["stepped"] = time.monotonic()

    inner.register_step_post_hook(pace)
    with DiLoCo(manager, [model], inner, outer, sync_every=task.local_steps):
        while (number := manager.current_step()) < task.rounds:
            row.update(start=time.monotonic(), steps=0)
            for i, tokens in enumerate(torch.tensor(member.batches(number)).long()):
                step = number * task.local_steps + i
                inner.param_groups[0]["lr"] = task.learning_rate * min(1.0, step / WARM_UP_STEPS)
                inner.zero_grad()
                model(tokens).backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                inner.step()
            # Steps are lost if the round was not committed, or if this member took another's state.
            done = manager.current_step()
            row.update(
                round=done,
                end=time.monotonic(),
                kept=done == number + 1,
                on_time=manager.num_participants() - 1,
            )
            member.record(row, [x.detach().numpy() for x in model.parameters()])
    member.wait_for_end()


if __name__ == "__main__":
    main(Member.of_process())
