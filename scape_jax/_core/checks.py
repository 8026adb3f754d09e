"""Validates the optimizers' settings, with errors that state the requirement, the given value and a remedy.

Traced values, which optax.inject_hyperparams makes, pass without a check.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from _scape_common.checks import check_number, check_static_number
from _scape_common.typing import Scalar

PAYLOAD_DTYPES = (jnp.dtype(jnp.float32), jnp.dtype(jnp.bfloat16))


def check_density(density: Any) -> None:
    """Raises ValueError unless the density is in (0, 1]."""
    check_static_number("density", density)
    check_number("density", density, "in (0, 1]", lambda d: 0 < d <= 1, "Use 1.0 for a dense exchange.")


def check_positive_or_none(name: str, value: Any, hint: str) -> None:
    """Raises ValueError unless `value` is None or a finite number > 0."""
    if value is not None:
        check_number(name, value, "a finite number > 0", lambda x: 0 < x < math.inf, hint)


def check_payload_dtype(
    dtype: DTypeLike | None, name: str = "payload_dtype", allows_int8: bool = False
) -> None:
    """Raises ValueError unless `dtype` is float32 or bfloat16, or int8 where that is allowed."""
    try:
        dtype = jnp.dtype(dtype)
    except TypeError:
        pass  # no dtype at all: the error shows it as it is
    if dtype not in PAYLOAD_DTYPES and not (allows_int8 and dtype == jnp.int8):
        allowed = "jnp.int8, " * allows_int8 + "jnp.float32 or jnp.bfloat16"
        raise ValueError(f"{name} must be {allowed}, got {dtype!r}. Use one of these.")


def check_hyperparameters(b1: Scalar, b2: Scalar, eps: Scalar) -> None:
    """Raises ValueError for constants of AdamS or AdamW outside their range."""
    for name, value in (("b1", b1), ("b2", b2)):
        check_number(name, value, "in [0, 1)", lambda b: 0 <= b < 1, "Typical: b1=0.9, b2=0.95.")
    check_number("eps", eps, "a finite number >= 0", lambda e: 0 <= e < math.inf, "Typical: 1e-8.")


def clamp_decay(rate: Scalar) -> Any:
    """Clamps a 16-bit EMA decay to below 1 in float32, since optax.inject_hyperparams rounds 0.999 to 1 in bfloat16."""
    if not isinstance(rate, jax.Array) or rate.dtype not in (jnp.bfloat16, jnp.float16):
        return rate
    return jnp.minimum(rate.astype(jnp.float32), 1 - float(jnp.finfo(rate.dtype).eps) / 8)


def check_rates(learning_rate: optax.ScalarOrSchedule, weight_decay: optax.ScalarOrSchedule) -> None:
    """Raises ValueError if the learning rate or weight decay is negative or not finite. Schedules are not checked."""
    for name, value in (("learning_rate", learning_rate), ("weight_decay", weight_decay)):
        if not callable(value) or name == "weight_decay":
            hint = "Use a number, or for the learning rate a schedule. For one of the decay, use optax.inject_hyperparams."
            check_number(name, value, "a finite number >= 0", lambda r: 0 <= r < math.inf, hint)


def has_weight_decay(weight_decay: optax.ScalarOrSchedule) -> bool:
    """Returns whether weight decay may be nonzero, which a traced value always may."""
    return not (isinstance(weight_decay, int | float) and weight_decay == 0)
