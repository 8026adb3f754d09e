"""Times compiled PyTorch on one of our models, as a job of scripts/gpu/hour.py. It needs torch and nothing else.

    python -m scripts.gpu.torch_job MODEL_AS_JSON ROWS LENGTH MICRO_BATCHES

It gets what our models have: bfloat16 activations beside float32 weights, fused projections, cuDNN's attention where that
runs, a padded vocabulary and no recomputation. Each block is compiled, as in torchtitan, and AdamW is fused.
"""

import json
import sys
import time
from types import SimpleNamespace

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from scripts.gpu._jobs import report, wait_for_card

_WARM_STEPS, _TIMED_STEPS = 2, 4
_ATTENTION = [SDPBackend.CUDNN_ATTENTION, SDPBackend.FLASH_ATTENTION, SDPBackend.MATH]


def make_norm(model: SimpleNamespace) -> nn.Module:
    return (nn.LayerNorm if model.family == "gpt" else nn.RMSNorm)(model.width, model.norm_eps)


def make_linear(model: SimpleNamespace, fan_in: int, fan_out: int) -> nn.Linear:
    linear = nn.Linear(fan_in, fan_out, bias=model.family == "gpt")
    nn.init.normal_(linear.weight, std=model.init_std)
    return linear


class Block(nn.Module):
    def __init__(self, model: SimpleNamespace):
        super().__init__()
        self.is_gpt, self.head_dim = model.family == "gpt", model.head_dim
        self.heads = [model.n_heads, *[getattr(model, "n_kv_heads", model.n_heads)] * 2]
        self.attention_norm, self.mlp_norm = make_norm(model), make_norm(model)
        self.qkv = make_linear(model, model.width, sum(self.heads) * model.head_dim)
        self.out = make_linear(model, model.n_heads * model.head_dim, model.width)
        self.up = make_linear(model, model.width, model.ff_width * (1 if self.is_gpt else 2))
        self.down = make_linear(model, model.ff_width, model.width)

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        def rotate(x: Tensor) -> Tensor:
            a, b = x.float().chunk(2, -1)
            return x if self.is_gpt else torch.cat([a * cos - b * sin, b * cos + a * sin], -1).type_as(x)

        q, k, v = (
            self.qkv(self.attention_norm(x.float())).unflatten(2, (-1, self.head_dim)).split(self.heads, 2)
        )
        q, k, v = (y.transpose(1, 2) for y in (rotate(q), rotate(k), v))
        y = functional.scaled_dot_product_attention(
            q, k, v, is_causal=True, enable_gqa=len(set(self.heads)) > 1
        )
        x = x + self.out(y.transpose(1, 2).flatten(2))
        y = self.up(self.mlp_norm(x.float()))
        gate, up = y.chunk(2, -1)
        return x + self.down(
            functional.gelu(y, approximate="tanh") if self.is_gpt else functional.silu(gate) * up
        )


class Decoder(nn.Module):
    """Maps tokens (rows, length + 1) to their loss. It begins with one block, whose compiled code serves all."""

    def __init__(self, model: SimpleNamespace, length: int):
        super().__init__()
        self.model, vocab_size = model, -(-model.vocab_size // 64) * 64
        table = lambda rows: nn.Parameter(model.init_std * torch.randn(rows, model.width))  # noqa: E731
        self.embedding, self.norm, self.blocks = table(vocab_size), make_norm(model), nn.ModuleList()
        self.head = self.embedding if model.family == "gpt" or model.tied_head else table(vocab_size)
        self.positions = table(length) if model.family == "gpt" else None
        frequencies = getattr(model, "rope_theta", 1.0) ** (
            -torch.arange(0, model.head_dim, 2) / model.head_dim
        )
        angles = torch.arange(length)[:, None, None] * frequencies
        self.rotary = angles.cos(), angles.sin()
        self.add_block()

    def add_block(self) -> None:
        self.blocks.append(Block(self.model))
        self.blocks[-1].compile()

    @torch.compile
    def embed(self, tokens: Tensor) -> Tensor:
        x = functional.embedding(tokens, self.embedding)
        return (x if self.positions is None else x + self.positions).bfloat16()

    @torch.compile
    def loss(self, x: Tensor, targets: Tensor) -> Tensor:
        logits = functional.linear(self.norm(x.float()), self.head)
        return functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())

    def forward(self, tokens: Tensor) -> Tensor:
        with torch.autocast(tokens.device.type, torch.bfloat16), sdpa_kernel(_ATTENTION, set_priority=True):
            x = self.embed(tokens[:, :-1])
            for block in self.blocks:
                x = block(x, *self.rotary)
            return self.loss(x, tokens[:, 1:])


def main(model: SimpleNamespace, rows: int, length: int, micro_batches: int) -> None:
    began, device = time.monotonic(), torch.device("cuda" if torch.cuda.is_available() else "cpu")
    with device:
        decoder, batch = (
            Decoder(model, length),
            torch.randint(model.vocab_size, (micro_batches, rows, length + 1)),
        )
    decoder(batch[0]).backward()
    torch.cuda.empty_cache()
    start_secs = time.monotonic() - began
    wait_for_card()
    with device:
        for _ in range(model.n_layers - 1):
            decoder.add_block()
    optimizer = torch.optim.AdamW(decoder.parameters(), 1e-5, fused=True)

    def take_steps(count: int) -> float:
        for _ in range(count):
            optimizer.zero_grad()
            for tokens in batch:
                (loss := decoder(tokens)).div(micro_batches).backward()
            nn.utils.clip_grad_norm_(decoder.parameters(), 1.0)
            optimizer.step()
        return loss.item()

    take_steps(_WARM_STEPS)
    began, loss = time.perf_counter(), take_steps(_TIMED_STEPS)
    rate = _TIMED_STEPS * micro_batches * rows * length / (time.perf_counter() - began)
    report({
        "tokens_per_sec": round(rate), "start_secs": round(start_secs), "loss": loss, "torch": torch.__version__,
        "parameters": sum(x.numel() for x in decoder.parameters()), "device": device.type,
        "memory_bytes": torch.cuda.max_memory_allocated(),
    })  # fmt: skip


if __name__ == "__main__":
    main(SimpleNamespace(**json.loads(sys.argv[1])), *map(int, sys.argv[2:]))
