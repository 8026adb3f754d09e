"""Our Llama in PyTorch, for the peers of the benches. It starts from our weights, which it takes by their paths."""

from typing import Any

import numpy as np
import torch

functional = torch.nn.functional
_LAYERS = "layers/"


class Llama(torch.nn.Module):
    """From tokens (rows, length + 1) to their loss.

    Args:
      weights: by their paths, with those of all layers stacked.
      config: the fields of a LlamaConfig.
      split: give each layer parameters of its own, as models in PyTorch have them, in place of the stacked ones.
    """

    def __init__(self, weights: dict[str, np.ndarray], config: dict[str, Any], split: bool = False):
        super().__init__()
        self.head_dim, self.norm_eps, self.n_layers = (
            config["head_dim"],
            config["norm_eps"],
            config["n_layers"],
        )
        self.split, self.stacked = split, [name for name in weights if name.startswith(_LAYERS)]
        self.head = "embed/embedding" if config["tied_head"] else "head/kernel"
        if split:
            of_layers = {
                f"{name}/{i}": weights[name][i] for i in range(self.n_layers) for name in self.stacked
            }
            weights = {name: x for name, x in weights.items() if name not in self.stacked} | of_layers
        for name, x in weights.items():
            self.register_parameter(name, torch.nn.Parameter(torch.tensor(x)))
        frequencies = config["rope_theta"] ** (-torch.arange(0, self.head_dim, 2) / self.head_dim)
        angles = torch.arange(config["max_length"])[:, None] * frequencies
        self.cos, self.sin = angles.cos(), angles.sin()

    def norm(self, x: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
        return functional.rms_norm(x, scale.shape, scale, self.norm_eps)

    def heads(self, x: torch.Tensor) -> torch.Tensor:
        return x.unflatten(2, (-1, self.head_dim)).transpose(1, 2)

    def rotated(self, x: torch.Tensor) -> torch.Tensor:
        a, b = self.heads(x).chunk(2, -1)
        return torch.cat([a * self.cos - b * self.sin, b * self.cos + a * self.sin], -1)

    def of_layers(self, name: str) -> Any:
        return (
            [getattr(self, f"{name}/{i}") for i in range(self.n_layers)]
            if self.split
            else getattr(self, name)
        )

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = functional.embedding(tokens[:, :-1], getattr(self, "embed/embedding"))
        for layer in zip(*[self.of_layers(name) for name in self.stacked], strict=True):
            w = {name.split("/")[-2]: leaf for name, leaf in zip(self.stacked, layer, strict=True)}
            y = self.norm(x, w["attention_norm"])
            q, k, v = self.rotated(y @ w["query"]), self.rotated(y @ w["key"]), self.heads(y @ w["value"])
            y = functional.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
            x = x + y.transpose(1, 2).flatten(2) @ w["out"]
            y = self.norm(x, w["mlp_norm"])
            x = x + (functional.silu(y @ w["gate"]) * (y @ w["up"])) @ w["down"]
        x, head = self.norm(x, getattr(self, "final_norm/scale")), getattr(self, self.head)
        logits = x @ head if self.head == "head/kernel" else functional.linear(x, head)
        return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
