"""Holds SCAPE's settings, which are validated once when the transformation is built."""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal, get_args, get_origin

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.checks import check_integer, check_one_of
from _scape_common.typing import PyTree
from pallas_kernels import MAX_KERNEL_BLOCK
from scape_jax._core import checks as check
from scape_jax._core import collectives
from scape_jax._core.adams import BiasCorrection, adams_rule
from scape_jax._core.density import DensityLevels
from scape_jax._core.exchange import Exchange, Implementation
from scape_jax._core.layout import BLOCK_SIZE, DENSITY, LeafLayout, goes_by_name, leaf_layouts

ClipOrder = Literal["before", "paper"]
Codec = Literal["auto", "bitmap", "index"]
Rule = Literal["compensated", "paper"]
Score = Callable[[jax.Array, jax.Array], jax.Array]

# The density warm-up of rule="compensated" unless one is given.
COMPENSATED_WARMUP_STEPS = 800
# Selection keeps an offset in the lowest bits of a float32 score, which must leave it some precision.
_MIN_WINDOW_DENSITY = 2**-16

# Numbers that optax.inject_hyperparams may change between steps.
_TRACED = ("b1", "b2", "eps", "clip_norm", "skip_spike")


@dataclasses.dataclass(frozen=True)
class ScapeOptions(Exchange):
    """Holds the arguments of `scape`, except for the learning rate and weight decay. None becomes the rule's default."""

    skip_nonfinite: Any = True
    density: Any = None
    b1: Any = 0.9
    b2: Any = 0.95
    eps: Any = 1e-8
    clip_order: ClipOrder = "before"
    bias_correction: BiasCorrection = "both"
    block_size: Any = None
    codec: Codec = "auto"
    payload_dtype: Any = None
    dense: Callable[[str], bool] | None = None
    density_warmup_steps: Any = None
    rule: Rule = "compensated"
    score: Score | None = None
    implementation: Implementation = None
    sharded: Any = False

    def __post_init__(self) -> None:
        self._fill_defaults()
        super().__post_init__()
        self._check_values()
        self._check_rule()

    def _fill_defaults(self) -> None:
        # `scape` has None for the numbers that fix shapes, since inject_hyperparams traces any number that it finds there.
        defaults = {
            "density": DENSITY,
            "block_size": BLOCK_SIZE,
            "density_warmup_steps": COMPENSATED_WARMUP_STEPS if self.compensates else 0,
            "payload_dtype": "int8" if self.compensates else "float32",
        }
        changed = {name: x for name, x in defaults.items() if getattr(self, name) is None}
        changed |= {"b1": check.clamp_decay(self.b1), "b2": check.clamp_decay(self.b2)}
        if isinstance(self.sharded, str | type | np.dtype):
            check.check_payload_dtype(self.sharded, "sharded")
            changed["sharded"] = jnp.dtype(self.sharded).name
        for name, value in changed.items():
            object.__setattr__(self, name, value)

    def _check_values(self) -> None:
        check.check_density(self.density)
        check.check_hyperparameters(self.b1, self.b2, self.eps)
        for field in dataclasses.fields(self):
            if get_origin(field.type) is Literal:
                check_one_of(field.name, getattr(self, field.name), get_args(field.type))
        if isinstance(self.skip_nonfinite, str):
            check_one_of("skip_nonfinite", self.skip_nonfinite, (True, False, "kept"))
        check_integer("block_size", self.row, 32, "Typical: 4096.")
        if self.row % 32:
            raise ValueError(f"block_size must be a multiple of 32, got {self.row}. Typical: 4096.")
        check_integer("density_warmup_steps", self.density_warmup_steps, 0, "0 disables the warm-up.")
        if self.density_warmup_steps >= 1 << 24:
            raise ValueError(
                f"density_warmup_steps must be below 2**24, got {self.density_warmup_steps}. Use fewer."
            )
        check.check_payload_dtype(self.payload_dtype, allows_int8=self.compensates)
        object.__setattr__(self, "payload_dtype", jnp.dtype(self.payload_dtype))

    def _check_rule(self) -> None:
        """Refuses the options that belong to the other rule."""
        has_kernels = self.implementation in ("pallas", "triton")
        if self.compensates:
            if self.clip_order == "paper":
                raise ValueError(
                    "clip_order='paper' is for the published rule. Add rule='paper', or leave it out."
                )
            if has_kernels:
                raise NotImplementedError(
                    f"implementation={self.implementation!r}: the compensated rule is plain JAX on all devices. Leave "
                    "it out, or add rule='paper' for the published rule and its kernels."
                )
            if self.density < _MIN_WINDOW_DENSITY:
                raise ValueError(
                    f"density must be at least 2**-16, got {self.density}. Typical: 0.01 to 0.1."
                )
        elif self.score is not None:
            raise ValueError("score is for the compensated rule. Leave out rule='paper', or score.")
        elif has_kernels and (reason := "sharded=True" if self.sharded else self.no_kernel()):
            raise NotImplementedError(
                f"implementation={self.implementation!r}: there is no kernel for {reason}. Use None."
            )

    @property
    def compensates(self) -> bool:
        return self.rule == "compensated"

    @property
    def window(self) -> int:
        """Returns the number of consecutive entries of which the compensated rule sends one in a step."""
        return round(1 / self.density)

    @property
    def row(self) -> int:
        """Returns the entries of a row, which is also the size below which leaves are dense."""
        return BLOCK_SIZE if self.selects_in_leaves else self.block_size

    @property
    def selects_in_leaves(self) -> bool:
        return isinstance(self.block_size, str) and self.block_size == "leaf"

    @property
    def copy_dtype(self) -> Any:
        """Returns the dtype of the working copy of sharded parameters."""
        return jnp.dtype(self.sharded) if isinstance(self.sharded, str) else jnp.bfloat16

    @property
    def dense_dtype(self) -> Any:
        """Returns the dtype in which a tree without sparse leaves is sent."""
        return jnp.float32 if self.payload_dtype == jnp.int8 else self.payload_dtype

    @property
    def checks_all(self) -> bool:
        """Returns whether the published rule checks every gradient entry for NaN and infinity before the exchange."""
        return self.skip_nonfinite != "kept"

    @property
    def drops_nonfinite(self) -> bool:
        """Returns whether unsent non-finite entries must be zeroed, so that they do not corrupt the residual.

        If every entry is checked and bad steps are skipped, none ever comes that far.
        """
        return not (self.skip_nonfinite and self.checks_all)

    @property
    def densities(self) -> DensityLevels:
        """Returns the density levels of the published rule's warm-up."""
        return DensityLevels.of(self.density, self.density_warmup_steps)

    def adams(
        self, g: jax.Array, m_prev: jax.Array, number: jax.Array, g_in_v: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Returns (m_t, u_t) of `adams_rule` with these settings."""
        constants = {"b1": self.b1, "b2": self.b2, "eps": self.eps, "bias_correction": self.bias_correction}
        return adams_rule(g, m_prev, number, g_in_v=g_in_v, **constants)

    def no_kernel(self) -> str | None:
        """Returns the reason why no kernel supports this row layout, or None if one does."""
        if self.selects_in_leaves:
            return "block_size='leaf', whose rows may have any length"
        if self.row & (self.row - 1) or self.row > MAX_KERNEL_BLOCK:
            return f"block_size={self.row}, no power of two up to {MAX_KERNEL_BLOCK}"
        return None

    def goes_by_name(self, tree: PyTree) -> bool:
        """Returns whether every leaf with a norm in its path is dense, as the published rule's stored states need."""
        return not self.compensates and (bool(self.sharded) or goes_by_name(tree))

    def layouts(self, tree: PyTree, num_workers: int | None = None) -> tuple[list[LeafLayout], Any]:
        """Returns the row layouts of a pytree for `num_workers`, by default the size of the worker axis."""
        # The compensated rule sends one entry of each window, so its density is rounded to that.
        return leaf_layouts(
            tree,
            density=1 / self.window if self.compensates else self.density,
            block_size=self.row,
            selection="leaf" if self.selects_in_leaves else "block",
            dense=self.dense,
            by_name=self.goes_by_name(tree),
            num_workers=collectives.axis_size(self.axis_name) if num_workers is None else num_workers,
        )


STATIC_ARGS = tuple(field.name for field in dataclasses.fields(ScapeOptions) if field.name not in _TRACED)
