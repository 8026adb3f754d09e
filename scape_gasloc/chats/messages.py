"""Interprets the optional keys of a chat message: its reasoning, and flags that mask its loss."""

from collections.abc import Mapping
from typing import Any

Message = Mapping[str, Any]

REASONING = ("reasoning_content", "thinking", "reasoning")
# As OpenAI, axolotl, ms-swift, torchtune and others write them: key -> the value for a turn without loss.
_LOSS_KEYS = ("weight", "train", "training", "trainable", "loss", "loss_mask", "step_loss_mask")
_MARKS = dict.fromkeys(_LOSS_KEYS, False) | {"masked": True}
_TRUTH = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}


def with_reasoning(message: Message) -> Message:
    """Returns a turn with its reasoning under the names that templates read, as transformers does."""
    given = [message[key] for key in REASONING if message.get(key) is not None]
    # The first that is not empty counts, or else an empty one.
    found = next(filter(None, given), given[0] if given else None)
    return message if found is None else {"thinking": found, **message, "reasoning_content": found}


def has_loss(message: Message) -> bool:
    """Returns whether a message counts in the loss."""
    marks = _MARKS.keys() & message.keys()
    return message["role"] == "assistant" and all(_parse_bool(message[key]) != _MARKS[key] for key in marks)


def is_effective_flag(message: Message, key: str) -> bool:
    """Returns whether `key` is a loss flag that is honoured. A weight of 0.5 is not, nor is a 1 on a question."""
    value = _parse_bool(message[key]) if key in _MARKS else None
    return value is not None and (value != _MARKS[key]) == has_loss(message)


def _parse_bool(value: Any) -> bool | None:
    return _TRUTH.get(str(value).strip().lower())
