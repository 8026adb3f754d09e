"""A rank of hook.py, which trains under DDP and takes a turn for each command. It needs no JAX."""

import json
import pathlib
import re
import sys
import time

import numpy as np
import torch

from scape_gasloc.launch.workers import answer, commands
from scripts.bench._peers.torch import join_group
from scripts.bench._peers.torch_ddp import ddp
from scripts.bench._race.torch_llama import Llama


def _memory_bytes(field: str) -> int:
    (kilobytes,) = re.findall(rf"{field}:\s*(\d+)", pathlib.Path("/proc/self/status").read_text())
    return 1024 * int(kilobytes)


def main(weights: str, config: str, rows: str, exchange: str) -> None:
    join_group()
    torch.optim.AdamW([torch.zeros(1)])  # imports the compiler, whose memory is not the model's
    idle, fields = _memory_bytes("VmRSS"), json.loads(config)
    model = ddp(Llama(dict(np.load(weights)), fields), exchange, rank=0)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, weight_decay=0.1, fused=True)
    torch.manual_seed(torch.distributed.get_rank())
    tokens = torch.randint(fields["vocab_size"], (int(rows), fields["max_length"] + 1))
    answer()
    for command in commands():
        start = time.process_time()
        for _ in range(command["steps"]):
            optimizer.zero_grad()
            model(tokens).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        answer(step=(time.process_time() - start) / command["steps"], peak=_memory_bytes("VmHWM") - idle)


if __name__ == "__main__":
    main(*sys.argv[1:])
