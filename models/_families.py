"""Defines the Mistral and Qwen variants of Llama, and builds any family's config from a dict.

Sources: Jiang et al. 2023 (Mistral 7B, arXiv 2310.06825); the Qwen2 and Qwen3 technical reports (arXiv 2407.10671,
2505.09388). They are classes of their own so that a Llama's fields stay as they are: stored runs hold them, and the members
that train together compare them.
"""

import dataclasses
import difflib
from typing import Any, ClassVar

from scape_gasloc.models._config import Config, GPTConfig, LlamaConfig, RopeScaling, _check_positive_int


@dataclasses.dataclass(frozen=True, kw_only=True)
class WindowedConfig(LlamaConfig):
    """Configures a Llama in which each token sees the last `sliding_window` tokens, including itself, or all if None."""

    sliding_window: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.sliding_window is not None:
            _check_positive_int(type(self).__name__, "sliding_window", self.sliding_window)

    def window_in(self, length: int) -> int | None:
        return self.sliding_window if (self.sliding_window or length) < length else None


@dataclasses.dataclass(frozen=True, kw_only=True)
class MistralConfig(WindowedConfig):
    """Configures Mistral, which equals Llama unless it has a sliding window."""

    family: ClassVar[str] = "mistral"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Qwen2Config(WindowedConfig):
    """Configures Qwen 2 and 2.5, whose queries, keys and values have biases."""

    family: ClassVar[str] = "qwen2"
    has_qkv_bias: ClassVar[bool] = True


@dataclasses.dataclass(frozen=True, kw_only=True)
class Qwen3Config(WindowedConfig):
    """Configures Qwen 3, which applies RMSNorm to queries and keys, with scales shared across heads."""

    family: ClassVar[str] = "qwen3"
    has_qk_norm: ClassVar[bool] = True


FAMILIES: dict[str, type[GPTConfig] | type[LlamaConfig]] = {
    cls.family: cls for cls in (GPTConfig, LlamaConfig, MistralConfig, Qwen2Config, Qwen3Config)
}


def _validate_field_names(cls: type[Any], values: dict[str, Any], where: str) -> dict[str, Any]:
    """Returns `values`, or raises ValueError unless they are fields of `cls` and include its required ones."""
    fields = dataclasses.fields(cls)
    known = [f.name for f in fields]
    for key in values:
        if key not in known:
            near = difflib.get_close_matches(key, known, n=1)
            hint = f"Did you mean {near[0]!r}?" if near else f"Known keys: {known}."
            raise ValueError(
                f"{where} has the unknown key {key!r}, which is not a field of {cls.__name__}. {hint}"
            )
    required = [f.name for f in fields if f.default is f.default_factory is dataclasses.MISSING]
    missing = [name for name in required if name not in values]
    if missing:
        raise ValueError(f"{where} lacks the required fields {missing} of {cls.__name__}. Add them.")
    return values


def config_from_dict(values: dict[str, Any]) -> Config:
    """Builds a config from the output of `to_dict`. Unknown and missing keys are errors.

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
        values["rope_scaling"] = RopeScaling(**_validate_field_names(RopeScaling, scaling, "rope_scaling"))
    return cls(**_validate_field_names(cls, values, "the model config"))
