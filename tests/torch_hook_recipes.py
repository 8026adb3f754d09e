"""Runs the code of docs/pytorch.md as it stands there, around a small model. Each rank has batches of its own."""

import contextlib
import io
import os
import re
import sys
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from examples import torch_hook

PAGE, STEPS = Path(__file__).parents[1] / "docs/pytorch.md", 6


class Output(NamedTuple):
    loss: torch.Tensor


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(128, 255), nn.Tanh(), nn.Linear(255, 128))

    def forward(self, x):
        return Output((self.layers(x) - x).square().mean())


def names_for(section, model, batches):
    """Returns what the recipe takes from the user's script."""

    def train(model):
        optimizer = torch.optim.AdamW(model.parameters())
        for batch in batches:
            optimizer.zero_grad()
            model(batch).loss.backward()
            optimizer.step()

    if section == "DDP":
        return {"DistributedDataParallel": nn.parallel.DistributedDataParallel, "train": train}
    if section == "Accelerate":
        import accelerate

        return {"accelerator": accelerate.Accelerator(cpu=True), "train": train}
    if section == "Hugging Face Trainer":
        import transformers

        arguments = transformers.TrainingArguments(
            use_cpu=True, ddp_backend="gloo", max_steps=STEPS, gradient_accumulation_steps=2, report_to=[]
        )
        trainer = transformers.Trainer(model, arguments, train_dataset=[{"x": x} for x in torch.cat(batches)])
        return {"transformers": transformers, "trainer": trainer}
    if section == "Lightning":
        import lightning

        class Module(lightning.LightningModule):
            def training_step(self, batch):
                return self.inner(batch).loss

            def configure_optimizers(self):
                return torch.optim.AdamW(self.parameters())

        (module := Module()).inner = model
        options = {"accelerator": "cpu", "devices": 2, "max_epochs": 1, "barebones": True}
        loader = torch.utils.data.DataLoader(torch.cat(batches), len(batches[0]) // 2)
        return {"lightning": lightning, "model": module, "batches": loader, "options": options}
    from torch.distributed.fsdp import fully_shard

    mesh = {"init_device_mesh": dist.init_device_mesh, "device_type": "cpu", "nodes": 2, "ranks_per_node": 2}
    return {"fully_shard": fully_shard, **mesh}


def train_by_recipe(section):
    """Checks the loss and the printed bytes, and returns the trained weights."""
    rank, ranks = str(dist.get_rank()), str(dist.get_world_size())
    os.environ.update(
        RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=ranks, LOCAL_WORLD_SIZE=ranks, OMP_NUM_THREADS="1"
    )
    os.environ.update(
        MASTER_ADDR="127.0.0.1", MASTER_PORT="0", HF_HUB_OFFLINE="1"
    )  # the group exists already
    sys.modules["torch_hook"] = torch_hook
    code = dict(
        re.findall(r"^## ([^\n]*).*?^```python\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    )
    model, batches = Model(), list(torch.randn(STEPS, 32, 128, generator=torch.manual_seed(1 + int(rank))))
    before = model(batches[0]).loss
    names = {"torch": torch, "model": model, "batches": batches} | names_for(section, model, batches)
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        exec(code["Setup"] + code[section], names)
    weights = torch.cat(
        [(x.full_tensor() if section == "FSDP2" else x).flatten() for x in model.parameters()]
    )
    local_entries = len(weights) / names.get("ranks_per_node", 1)
    assert 2 < 8 * int(printed.getvalue().split()[-1]) / (STEPS * local_entries) < 3.3
    assert model(batches[0]).loss < before
    return weights.detach()
