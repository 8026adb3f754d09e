"""Validates the rates, optimizers and parameters of rounds."""

import inspect
import math
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.arrays.trees import named_leaves, path_name
from _scape_common.checks import check_number
from _scape_common.typing import OptState, Params

# Names that optax and both libraries give to what must stay below 1.
_DECAYS = ("momentum", "gamma", "decay", "payload_decay", "b1", "b2", "b3")


def check_rate(name: str, value: Any, hint: str) -> None:
    """Raises ValueError unless `value` is a finite number >= 0 or a schedule."""
    if not callable(value):
        check_number(name, value, "a finite number >= 0", lambda x: 0 <= x < math.inf, hint)


def check_transformation(name: str, value: object, example: str) -> None:
    """Raises TypeError unless `value` is an optax transformation."""
    if not (callable(getattr(value, "init", None)) and callable(getattr(value, "update", None))):
        given = f"{value.__qualname__}, uncalled" if inspect.isroutine(value) else repr(value)
        raise TypeError(f"{name} must be an optax transformation, got {given}. Write {name}={example}.")


def check_momentum(name: str, value: Any) -> None:
    """Raises ValueError unless `value` is in [0, 1)."""
    if isinstance(value, jax.Array) and not isinstance(value, jax.core.Tracer):
        _check_not_rounded(name, value.addressable_data(0))
    check_number(name, value, "in [0, 1)", lambda x: 0 <= x < 1, "Use 0 for none; typical: 0.5.")


def check_hyperparams(state: OptState) -> None:
    """Raises ValueError if optax.inject_hyperparams has rounded a decay to 1, such as 0.999 for bfloat16 parameters."""
    for path, x in named_leaves(state):
        *_, holder, name = ("", *path.split("/"))
        has_values = not isinstance(x, jax.core.Tracer | jax.ShapeDtypeStruct)
        if holder == "hyperparams" and name in _DECAYS and has_values:
            _check_not_rounded(name, x.addressable_data(0) if isinstance(x, jax.Array) else x)


def _check_not_rounded(name: str, x: Any) -> None:
    if _is_low_precision(x) and (np.asarray(x) == 1).any():
        raise ValueError(
            f"{name} must be below 1, got 1 in {x.dtype}: optax.inject_hyperparams rounds it to the type of the parameters. "
            f"Add {name!r} to its static_args, or keep the parameters in float32."
        )


def _is_low_precision(x: object) -> bool:
    dtype = getattr(x, "dtype", np.dtype(np.float32))
    return jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4


def reads_loss(state: OptState) -> bool:
    """Returns whether an optax state contains `reduce_on_plateau`, which needs the loss."""
    is_it = lambda x: type(x).__name__ == "ReduceLROnPlateauState"  # noqa: E731
    return any(map(is_it, jax.tree.leaves(state, is_leaf=is_it)))


def warn_if_low_precision(params: Params) -> None:
    """Warns about the first parameter whose dtype has too few bits for small updates."""
    for name, x in named_leaves(params):
        if _is_low_precision(x):
            warnings.warn(
                f"parameter {name!r} is {x.dtype}, in which a step below {float(jnp.finfo(x.dtype).eps) / 4:.2%} of an "
                "entry is rounded away, in local steps and exchanges alike. Keep the parameters in float32 and cast them in "
                "the loss function; payload_dtype narrows what is sent.",
                stacklevel=3,
            )
            return


def check_floating(params: Params) -> None:
    """Raises TypeError for the first leaf that is not floating-point."""
    for path, leaf in jax.tree.leaves_with_path(params):
        dtype = jax.dtypes.canonicalize_dtype(jax.numpy.result_type(leaf))
        if not jax.numpy.issubdtype(dtype, jax.numpy.floating):
            raise TypeError(
                f"parameters must be floating-point, got {dtype} in {path_name(path)!r}. Leave it out of the parameters: "
                'in a round the model may be {"params": ..., "fixed": ...}, with wrt="params" for make_local_step.'
            )
