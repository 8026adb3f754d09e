"""Defines the `model` settings: a preset and its overrides."""

import dataclasses
import re
from typing import Any, ClassVar, Literal

from scape_gasloc import models
from scape_gasloc._fields import Settings, did_you_mean, record_problem, require

_FIELD = {"tie_embeddings": "tied_head"}  # settings with another name in the models library
_SCALING = ("factor", "low_freq_factor", "high_freq_factor")
_SHAPE = ("vocab_size", "max_length", "n_layers", "width", "n_heads", "ff_width", "norm_eps")
_SHAPE_OF_LLAMA = ("n_kv_heads", "tie_embeddings", "rope_theta")
_LEAVE_OUT = "Leave it out to keep the preset's own."


@dataclasses.dataclass(frozen=True)
class ModelConfig(Settings):
    """Selects a model preset and overrides its fields. None keeps the preset's value."""

    section: ClassVar[str] = "model"

    preset: str = "demo"
    """Name of a model preset (models.PRESETS)."""
    vocab_size: int | None = None
    """Tokens in the vocabulary."""
    max_length: int | None = None
    """Maximum length of a sequence in tokens."""
    n_layers: int | None = None
    """Decoder layers."""
    width: int | None = None
    """Width of the residual stream."""
    n_heads: int | None = None
    """Attention heads."""
    n_kv_heads: int | None = None
    """Key/value heads (not for GPT)."""
    ff_width: int | None = None
    """Width of the feed-forward layers."""
    head_dim: int | None = None
    """Size of a head. The default is width / n_heads, or the preset's size if neither of those is overridden."""
    norm_eps: float | None = None
    """Added to the variance in every norm."""
    rope_theta: float | None = None
    """Base of the rotary frequencies (not for GPT)."""
    rope_scaling: tuple[float, ...] | None = None
    """Scaling of the frequencies for long contexts: one factor for linear scaling, or Llama 3's factor, low, high and
    original length (not for GPT)."""
    tie_embeddings: bool | None = None
    """Use the embedding as output head (not for GPT, which always does)."""
    dtype: Literal["float32", "bfloat16"] | None = None
    """Dtype of matrix products; parameters stay float32."""
    attention: Literal["xla", "cudnn"] | None = None
    """Implementation of attention. None chooses by device."""
    remat: bool | None = None
    """Recompute activations in the backward pass instead of keeping them. A preset that does so by default stops where
    the card has room."""
    loss_chunk: int | None = None
    """Compute the loss in chunks of this many positions, which bounds the memory of the logits."""
    family: Literal["llama", "mistral", "qwen2", "qwen3"] | None = None
    """Gives a Llama preset the layers of this family, and exports it as one: qwen2 has biases for queries, keys and values,
    and qwen3 norms for queries and keys."""
    sliding_window: int | None = None
    """Tokens that each one attends to, itself included (mistral, qwen2 and qwen3 only). None: all before it."""

    def check(self) -> None:
        """Checks the preset's name and each override, and then whether they make a model together."""
        base = self._lookup_preset()
        if base is None:
            return
        fields_of_model = {field.name for field in dataclasses.fields(base)}
        if isinstance(base, models.LlamaConfig):
            # `family` turns it into a class that has a window.
            fields_of_model |= {"family", "sliding_window"}
        valid = require(
            self.rope_scaling is None or len(self.rope_scaling) in (1, len(_SCALING) + 1),
            f"model.rope_scaling must be one factor or four numbers, got {self.rope_scaling}. Llama 3.1 has 8 1 4 8192: "
            "factor, low, high, original length.",
        )
        # A GPT passes here, since the loop below refuses its window with a better message.
        valid &= require(
            self.sliding_window is None or base.family == "gpt" or self.family not in (None, "llama"),
            f"model.sliding_window must be left out for a Llama, got {self.sliding_window}. Add --model.family mistral, "
            "which is a Llama with a window.",
        )
        for key, value in self._overrides().items():
            valid &= require(
                _FIELD.get(key, key) in fields_of_model,
                f"model.{key} cannot be set for {self.preset}, since a {base.family.upper()} has no such option. Leave it "
                "out, or take a Llama preset.",
            )
            if isinstance(value, int) and not isinstance(value, bool):
                valid &= require(value >= 1, f"model.{key} must be at least 1, got {value}. {_LEAVE_OUT}")
        if valid:
            try:
                self.build()
            except ValueError as error:  # names the library's class, which the trainer's user does not know
                record_problem(re.sub(r"\b\w+Config\.", "model.", str(error)))

    def build(self) -> models.Config:
        """Builds the model's configuration. Raises ValueError if its dimensions are inconsistent."""
        replaced: dict[str, Any] = {_FIELD.get(key, key): value for key, value in self._overrides().items()}
        if {"width", "n_heads"} & set(replaced):
            replaced.setdefault("head_dim", None)  # derives it from these two, rather than keep the preset's
        if "rope_scaling" in replaced:
            replaced["rope_scaling"] = _parse_scaling(*replaced["rope_scaling"])
        model = models.config_from_dict(models.preset(self.preset).to_dict() | replaced)
        # Never unroll partially, as demo's setting would: with layers left over, XLA holds all activations twice.
        is_partial = 1 < model.layers_unrolled < model.n_layers
        return dataclasses.replace(model, scan_unroll=None) if is_partial else model

    def shape(self) -> models.Config | None:
        """Returns the result of `build`, or None on an error, which `check` reports."""
        try:
            return self.build() if self.well_typed else None
        except ValueError, TypeError:
            return None

    def _lookup_preset(self) -> models.Config | None:
        known = self.preset in models.PRESETS
        hint = did_you_mean(self.preset, models.PRESETS) or " Use one of these."
        require(known, f"model.preset must be one of {', '.join(models.PRESETS)}, got {self.preset!r}.{hint}")
        return models.preset(self.preset) if known else None

    def _overrides(self) -> dict[str, Any]:
        return {k: v for k, v in dataclasses.asdict(self).items() if k != "preset" and v is not None}


def _parse_scaling(*numbers: float) -> models.RopeScaling:
    if len(numbers) == 1:
        return models.RopeScaling(kind="linear", factor=numbers[0])
    factor, low, high, length = numbers
    return models.RopeScaling(
        factor=factor, low_freq_factor=low, high_freq_factor=high, original_length=round(length)
    )


def section_for(model: models.Config, near: str) -> dict[str, Any]:
    """Returns the `model` settings that reproduce an architecture, as a preset and its overrides.

    `near` is the preset to start from. If it is of another class than the model, the first one of the right class is used.
    A value of None keeps the preset's. Compute options such as dtype and remat are left out.
    """
    if not isinstance(model, type(models.preset(near))):
        near = next(name for name in models.PRESETS if isinstance(model, type(models.preset(name))))
    base = models.preset(near)
    values: dict[str, Any] = {"preset": near, "head_dim": None, "rope_scaling": None}
    values["family"] = None if model.family == base.family else model.family
    values["sliding_window"] = getattr(model, "sliding_window", None)
    for key in (*_SHAPE, *_SHAPE_OF_LLAMA):
        field = _FIELD.get(key, key)
        value = getattr(model, field, None)
        is_fixed_for_gpt = key in _SHAPE_OF_LLAMA and model.family == "gpt"
        is_default = value == getattr(base, field, None) or is_fixed_for_gpt
        values[key] = None if is_default else value
    # Left out, the head size would be width / n_heads or the preset's, depending on the other overrides.
    if model.head_size != model.width // model.n_heads or model.head_size != base.head_size:
        values["head_dim"] = model.head_size
    if isinstance(model, models.LlamaConfig) and model.rope_scaling is not None:
        scaling = model.rope_scaling
        numbers = (*(getattr(scaling, name) for name in _SCALING), scaling.original_length)
        values["rope_scaling"] = (scaling.factor,) if scaling.kind == "linear" else numbers
    return values
