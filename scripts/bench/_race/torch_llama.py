"""Our Llama in PyTorch, for the peers of the race. It starts from our weights, which it takes by their paths."""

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
    """

    def __init__(self, weights: dict[str, np.ndarray], config: dict[str, Any]):
        super().__init__()
        self.head_dim, self.norm_eps, self.n_layers = (
            config[x] for x in ("head_dim", "norm_eps", "n_layers")
        )
        self.stacked = [name for name in weights if name.startswith(_LAYERS)]
        # Each layer gets parameters of its own, as models in PyTorch have them.
        of_layers = {f"{name}/{i}": weights[name][i] for i in range(self.n_layers) for name in self.stacked}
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

    def rotate(self, x: torch.Tensor) -> torch.Tensor:
        a, b = self.heads(x).chunk(2, -1)
        return torch.cat([a * self.cos - b * self.sin, b * self.cos + a * self.sin], -1)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = functional.embedding(tokens[:, :-1], getattr(self, "embed/embedding"))
        for i in range(self.n_layers):
            w = {name.split("/")[-2]: getattr(self, f"{name}/{i}") for name in self.stacked}
            y = self.norm(x, w["attention_norm"])
            q, k, v = self.rotate(y @ w["query"]), self.rotate(y @ w["key"]), self.heads(y @ w["value"])
            y = functional.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
            x = x + y.transpose(1, 2).flatten(2) @ w["out"]
            y = self.norm(x, w["mlp_norm"])
            x = x + (functional.silu(y @ w["gate"]) * (y @ w["up"])) @ w["down"]
        logits = self.norm(x, getattr(self, "final_norm/scale")) @ getattr(self, "head/kernel")
        return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
