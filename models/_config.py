"""Defines and validates the architecture settings of the GPT and Llama decoders.

Sources: Radford et al. 2019 (GPT-2); Touvron et al. 2023 (Llama); Ainslie et al. 2023 (grouped-query
attention); Llama 3.1 model card (rotary scaling for long contexts).
"""

import dataclasses
import math
from typing import Any, ClassVar, Literal

DTYPES = ("float32", "bfloat16")
ATTENTION = (None, "xla", "cudnn")


def _check_positive_int(owner: str, name: str, value: Any) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ValueError(
            f"{owner}.{name} must be an integer of at least 1, got {value!r}. Set {name} to a positive count."
        )


def _check_positive_float(owner: str, name: str, value: Any) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not (0 < value < math.inf):
        raise ValueError(
            f"{owner}.{name} must be a finite number above 0, got {value!r}. Set {name} to a positive number."
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class RopeScaling:
    """Configures the rescaling of rotary frequencies for contexts longer than those first trained on.

    The kind "linear" divides all frequencies by ``factor``. With "llama3", those whose wavelength is below
    ``original_length / high_freq_factor`` stay, those above ``original_length / low_freq_factor`` are divided by
    ``factor``, and those between are blended linearly.
    """

    kind: str = "llama3"
    factor: float = 8.0
    low_freq_factor: float = 1.0
    high_freq_factor: float = 4.0
    original_length: int = 8192

    def __post_init__(self) -> None:
        if self.kind not in ("llama3", "linear"):
            raise ValueError(
                f"RopeScaling.kind must be 'llama3' or 'linear', got {self.kind!r}. Other kinds are not implemented "
                "and ignoring one would change every logit; leave rope_scaling at None for plain rotary embeddings."
            )
        for name in ("factor", "low_freq_factor", "high_freq_factor"):
            _check_positive_float("RopeScaling", name, getattr(self, name))
        _check_positive_int("RopeScaling", "original_length", self.original_length)
        if self.factor < 1:
            raise ValueError(
                f"RopeScaling.factor must be at least 1, got {self.factor}. Use None for no scaling."
            )
        if self.high_freq_factor <= self.low_freq_factor:
            raise ValueError(
                f"RopeScaling.high_freq_factor must be above low_freq_factor, got high {self.high_freq_factor} "
                f"and low {self.low_freq_factor}. Llama 3 uses low 1 and high 4."
            )


@dataclasses.dataclass(frozen=True, kw_only=True)
class DecoderConfig:
    """Holds the settings that GPT and Llama share.

    Attributes:
      vocab_size: number of token ids V.
      max_length: longest input in tokens; GPT has a learned position for each.
      n_layers, width, n_heads, ff_width: depth, D, H, F.
      head_dim: entries per head, ``width // n_heads`` when None.
      norm_eps: added to the variance in every norm.
      init_std: standard deviation of initial weights; the two projections that write into the residual
        stream use ``init_std / sqrt(2 * n_layers)`` (Radford et al. 2019, section 2.3).
      dtype: what matrix products compute in. Parameters, norms, softmax and loss are always float32.
      attention: implementation of ``jax.nn.dot_product_attention``: "xla", "cudnn" (flash attention; runs
        or raises), or None: cuDNN on a GPU where dtype and head size allow it, and XLA elsewhere.
      remat: recompute each layer's inner activations in the backward pass instead of keeping them.
      scan_unroll: layers per iteration of the scan; n_layers removes the loop, for faster steps and a slower
        compile. None removes it where that pays. With FSDP the layers always run one by one.
      loss_chunk: number of positions whose logits are in memory at a time in the loss; None: all.
    """

    family: ClassVar[str] = ""
    head_multiple: ClassVar[int] = 1  # what head_dim must be a multiple of
    has_qkv_bias: ClassVar[bool] = False  # in the projections to queries, keys and values
    has_qk_norm: ClassVar[bool] = False  # of each head's queries and keys, before they are rotated

    vocab_size: int
    max_length: int
    n_layers: int
    width: int
    n_heads: int
    ff_width: int
    head_dim: int | None = None
    norm_eps: float = 1e-5
    init_std: float = 0.02
    dtype: Literal["float32", "bfloat16"] = "bfloat16"
    attention: Literal["xla", "cudnn"] | None = None
    remat: bool = False
    scan_unroll: int | None = None
    loss_chunk: int | None = None

    def __post_init__(self) -> None:
        owner = type(self).__name__
        for name in ("vocab_size", "max_length", "n_layers", "width", "n_heads", "ff_width"):
            _check_positive_int(owner, name, getattr(self, name))
        for name in ("norm_eps", "init_std"):
            _check_positive_float(owner, name, getattr(self, name))
        for name in ("scan_unroll", "loss_chunk"):
            if getattr(self, name) is not None:
                _check_positive_int(owner, name, getattr(self, name))
        if not isinstance(self.remat, bool):
            raise ValueError(f"{owner}.remat must be True or False, got {self.remat!r}. Set one of the two.")
        if self.dtype not in DTYPES:
            raise ValueError(f"{owner}.dtype must be one of {DTYPES}, got {self.dtype!r}. Use one of these.")
        if self.attention not in ATTENTION:
            raise ValueError(
                f"{owner}.attention must be one of {ATTENTION}, got {self.attention!r}. None chooses by device."
            )
        if self.head_dim is None:
            self._check_width(owner)
            object.__setattr__(self, "head_dim", self.width // self.n_heads)
        _check_positive_int(owner, "head_dim", self.head_dim)

    def _check_width(self, owner: str) -> None:
        """Checks the width where each head gets `width // n_heads` entries."""
        unit = self.n_heads * self.head_multiple
        if self.width % unit:
            divisor, why = "n_heads", ""
            if self.head_multiple > 1:
                divisor = f"{self.head_multiple} x n_heads"
                why = " Rotary embeddings turn pairs of a head's entries."
            raise ValueError(
                f"{owner}.width must be a multiple of {divisor}, got width {self.width} and n_heads {self.n_heads}."
                f"{why} Use {unit * max(1, round(self.width / unit))}, or other heads."
            )

    @property
    def head_size(self) -> int:
        """Returns `head_dim`, which is never None after construction."""
        assert self.head_dim is not None
        return self.head_dim

    @property
    def layers_unrolled(self) -> int:
        """Returns the layers per iteration of the scan, which is all of them if there is no loop."""
        if self.scan_unroll is not None:
            return min(self.scan_unroll, self.n_layers)
        # A loop copies every activation twice. Without it each layer takes time to compile, which the slow steps of a wide
        # model repay sooner. Recomputed layers have few activations to copy.
        most = 48 if self.width >= 512 else 12 if self.width >= 128 else 0
        return self.n_layers if self.n_layers <= most and not self.remat else 1

    def window_in(self, length: int) -> int | None:
        """Returns the sliding window size for this sequence length, or None for full causal attention."""
        return None

    def to_dict(self) -> dict[str, Any]:
        """Converts the config to plain JSON values. `config_from_dict` is the inverse."""
        return {"family": self.family, **dataclasses.asdict(self)}


@dataclasses.dataclass(frozen=True, kw_only=True)
class GPTConfig(DecoderConfig):
    """Configures GPT-2: LayerNorm, tanh-GELU, learned positions, biases everywhere, and a tied head."""

    family: ClassVar[str] = "gpt"
    has_qkv_bias: ClassVar[bool] = True

    @property
    def n_kv_heads(self) -> int:
        return self.n_heads

    kv_heads = n_kv_heads

    @property
    def tied_head(self) -> bool:
        return True


@dataclasses.dataclass(frozen=True, kw_only=True)
class LlamaConfig(DecoderConfig):
    """Configures Llama: RMSNorm, SwiGLU, rotary positions, grouped-query attention, and no biases.

    Attributes:
      n_kv_heads: key/value heads, each shared by ``n_heads // n_kv_heads`` query heads; n_heads when None.
      tied_head: use the embedding as the output head.
      rope_theta: base of the rotary frequencies.
      rope_scaling: rescaling for long contexts, None for none.
    """

    family: ClassVar[str] = "llama"
    head_multiple: ClassVar[int] = 2

    n_kv_heads: int | None = None
    tied_head: bool = False
    rope_theta: float = 10000.0
    rope_scaling: RopeScaling | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.n_kv_heads is None:
            object.__setattr__(self, "n_kv_heads", self.n_heads)
        _check_positive_int("LlamaConfig", "n_kv_heads", self.n_kv_heads)
        if self.n_heads % self.kv_heads:
            raise ValueError(
                f"LlamaConfig.n_kv_heads must divide n_heads, got n_heads {self.n_heads} and n_kv_heads "
                f"{self.n_kv_heads}. Each key/value head serves an equal group of query heads: use one of "
                f"{[k for k in range(1, self.n_heads + 1) if self.n_heads % k == 0]}."
            )
        if self.head_size % self.head_multiple:
            raise ValueError(
                f"LlamaConfig.head_dim must be even, got {self.head_dim}. Rotary embeddings turn pairs of "
                f"entries: use {self.head_size + 1}."
            )
        if not isinstance(self.tied_head, bool):
            raise ValueError(
                f"LlamaConfig.tied_head must be True or False, got {self.tied_head!r}. Set one of the two."
            )
        _check_positive_float("LlamaConfig", "rope_theta", self.rope_theta)
        if self.rope_scaling is not None and not isinstance(self.rope_scaling, RopeScaling):
            raise ValueError(
                f"LlamaConfig.rope_scaling must be a models.RopeScaling or None, got {self.rope_scaling!r}. "
                "Use models.config_from_dict to read a config from plain values."
            )

    @property
    def kv_heads(self) -> int:
        """Returns `n_kv_heads`, which is never None after construction."""
        assert self.n_kv_heads is not None
        return self.n_kv_heads


Config = GPTConfig | LlamaConfig
