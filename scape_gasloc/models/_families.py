"""The families that differ from Llama in a detail or two, and the config of any family from plain values.

Sources: Jiang et al. 2023 (Mistral 7B, arXiv 2310.06825); the Qwen2 and Qwen3 technical reports (arXiv 2407.10671,
2505.09388). They are classes of their own so that a Llama's fields stay as they are: stored runs hold them, and the members
of a swarm compare them.
"""

import dataclasses
import difflib
from typing import Any, ClassVar

from scape_gasloc.models._config import Config, GPTConfig, LlamaConfig, RopeScaling, _positive_int


@dataclasses.dataclass(frozen=True, kw_only=True)
class WindowedConfig(LlamaConfig):
    """A Llama whose attention may have a sliding window.

    Attributes:
      sliding_window: in every layer a token sees only this many, itself included. None: all before it.
    """

    sliding_window: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.sliding_window is not None:
            _positive_int(type(self).__name__, "sliding_window", self.sliding_window)

    def window_in(self, length: int) -> int | None:
        return self.sliding_window if (self.sliding_window or length) < length else None


@dataclasses.dataclass(frozen=True, kw_only=True)
class MistralConfig(WindowedConfig):
    """Mistral. Without a window it computes what a Llama does."""

    family: ClassVar[str] = "mistral"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Qwen2Config(WindowedConfig):
    """Qwen 2 and 2.5: queries, keys and values have biases."""

    family: ClassVar[str] = "qwen2"
    has_qkv_bias: ClassVar[bool] = True


@dataclasses.dataclass(frozen=True, kw_only=True)
class Qwen3Config(WindowedConfig):
    """Qwen 3: an RMSNorm of each head's queries, and one of its keys. The heads share their scales."""

    family: ClassVar[str] = "qwen3"
    has_qk_norm: ClassVar[bool] = True


FAMILIES: dict[str, type[GPTConfig] | type[LlamaConfig]] = {
    cls.family: cls for cls in (GPTConfig, LlamaConfig, MistralConfig, Qwen2Config, Qwen3Config)
}


def _known_fields(cls: type[Any], values: dict[str, Any], where: str) -> dict[str, Any]:
    known = [f.name for f in dataclasses.fields(cls)]
    for key in values:
        if key not in known:
            near = difflib.get_close_matches(key, known, n=1)
            hint = f"Did you mean {near[0]!r}?" if near else f"Known keys: {known}."
            raise ValueError(
                f"{where} must hold only fields of {cls.__name__}, got the unknown key {key!r}. {hint}"
            )
    required = [
        f.name for f in dataclasses.fields(cls) if f.default is f.default_factory is dataclasses.MISSING
    ]
    missing = [name for name in required if name not in values]
    if missing:
        raise ValueError(
            f"{where} must give every required field of {cls.__name__}, got none for {missing}. Add them."
        )
    return values


def config_from_dict(values: dict[str, Any]) -> Config:
    """The config that `to_dict` wrote; unknown and missing keys are errors.

    Its "family" is "gpt", "llama", "mistral", "qwen2" or "qwen3". The last three give a `LlamaConfig` with the layers
    of that family and one more field, `sliding_window`: how many tokens each one sees, itself included, or None for all.

    Example:
      >>> from scape_gasloc import models
      >>> qwen = models.config_from_dict(models.preset("tiny").to_dict() | {"family": "qwen3"})
      >>> sorted(models.abstract_params(qwen)["layers"]["attention"])
      ['key', 'key_norm', 'out', 'query', 'query_norm', 'value']
    """
    values = dict(values)
    family = values.pop("family", None)
    if family not in FAMILIES:
        raise ValueError(
            f"a model config's 'family' must be one of {sorted(FAMILIES)}, got {family!r}. Use one of these."
        )
    cls = FAMILIES[family]
    scaling = values.get("rope_scaling")
    if isinstance(scaling, dict):
        values["rope_scaling"] = RopeScaling(**_known_fields(RopeScaling, scaling, "rope_scaling"))
    return cls(**_known_fields(cls, values, "the model config"))
