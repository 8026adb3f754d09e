"""PyTorch's side of peers.py: GPT-2 with one product for queries, keys and values, flash attention and fused AdamW."""

import os
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from scripts.bench._peers.task import B1, B2, LEARNING_RATE, WEIGHT_DECAY, Task, serve

nn = torch.nn
functional = nn.functional


def _with_weights(module: Any, weight: np.ndarray, bias: np.ndarray) -> torch.nn.Module:
    module.load_state_dict({"weight": torch.tensor(weight), "bias": torch.tensor(bias)})
    return module


def _linear(weights: dict[str, np.ndarray], *names: str) -> torch.nn.Module:
    kernel, bias = (
        np.concatenate([weights[f"{n}/{part}"] for n in names], -1) for part in ("kernel", "bias")
    )
    return _with_weights(nn.Linear(*kernel.shape), kernel.T, bias)


def _norm(weights: dict[str, np.ndarray], name: str) -> torch.nn.Module:
    scale = weights[f"{name}/scale"]
    return _with_weights(nn.LayerNorm(len(scale)), scale, weights[f"{name}/bias"])


class Layer(torch.nn.Module):
    def __init__(self, weights: dict[str, np.ndarray], n_heads: int):
        super().__init__()
        self.n_heads = n_heads
        self.norm, self.out = _norm(weights, "attention_norm"), _linear(weights, "attention/out")
        self.heads = _linear(weights, "attention/query", "attention/key", "attention/value")
        # The exact GELU, as in nanoGPT: PyTorch is faster at it than at the tanh form.
        self.mlp = nn.Sequential(
            _norm(weights, "mlp_norm"), _linear(weights, "mlp/up"), nn.GELU(), _linear(weights, "mlp/down")
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = (
            y.unflatten(2, (self.n_heads, -1)).transpose(1, 2) for y in self.heads(self.norm(x)).chunk(3, 2)
        )
        attended = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(torch.nn.Module):
    def __init__(self, task: Task):
        super().__init__()
        weights = dict(np.load(task.weights))
        stacked = {
            name.removeprefix("layers/"): x for name, x in weights.items() if name.startswith("layers/")
        }
        layers = [
            Layer({name: x[i] for name, x in stacked.items()}, task.n_heads) for i in range(task.n_layers)
        ]
        self.embed = nn.Parameter(torch.tensor(weights["embed/embedding"]))
        self.positions = nn.Parameter(torch.tensor(weights["positions/embedding"]))
        self.layers = nn.Sequential(*layers, _norm(weights, "final_norm"))
        self.noise = [torch.randn(x.numel()) for x in self.parameters() if task.is_linear]

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        if self.noise:
            products = [x.flatten() @ y for x, y in zip(self.parameters(), self.noise, strict=True)]
            return torch.stack(products).sum()
        x = self.layers(functional.embedding(tokens[:, :-1], self.embed) + self.positions)
        return functional.cross_entropy(
            functional.linear(x, self.embed).flatten(0, 1), tokens[:, 1:].flatten()
        )


def join_group() -> None:
    """Joins the launcher's processes by the variables that torchrun would set, which Trainer reads too."""
    host, port = os.environ["JAX_COORDINATOR_ADDRESS"].split(":")
    rank, size = os.environ["JAX_PROCESS_ID"], os.environ["JAX_NUM_PROCESSES"]
    os.environ.update(
        MASTER_ADDR=host, MASTER_PORT=port, RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size
    )
    torch.distributed.init_process_group("gloo")


def make_step(task: Task) -> Callable[[], float]:
    model: Any = GPT(task)
    tokens = torch.tensor(task.tokens()).long()
    optimizer = torch.optim.AdamW(
        model.parameters(), LEARNING_RATE, (B1, B2), weight_decay=WEIGHT_DECAY, fused=True
    )
    if task.form == "compiled":
        model = torch.compile(model)

    def step() -> float:
        loss = model(tokens)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    return step


if __name__ == "__main__":
    serve(make_step)
