"""Holds SCAPE's settings, which are validated once when the transformation is built."""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal, get_args, get_origin

import jax.numpy as jnp
import numpy as np

from _scape_common.checks import check_integer, check_number, check_one_of, check_static_number
from _scape_common.typing import PyTree
from pallas_kernels import MAX_KERNEL_BLOCK
from scape_jax._core import checks as check
from scape_jax._core import collectives
from scape_jax._core.adams import BiasCorrection
from scape_jax._core.density import DensityLevels
from scape_jax._core.exchange import Exchange, Implementation
from scape_jax._core.layout import BLOCK_SIZE, DENSITY, LeafLayout, leaf_layouts

ClipOrder = Literal["before", "paper"]
Codec = Literal["auto", "bitmap", "index"]
Rule = Literal["paper", "compensated", "replay", "replay_adam"]

# The density warm-up of rule="compensated" unless one is given. docs/reproduce.md has what shorter ones cost.
COMPENSATED_WARMUP_STEPS = 800

# Numbers that optax.inject_hyperparams may change between steps.
_TRACED = ("b1", "b2", "eps", "clip_norm", "skip_spike")
# Numbers that fix shapes. Their default in `scape` is None, since inject_hyperparams traces any number that it finds there.
_STATIC_NUMBERS = ("density", "block_size", "density_warmup_steps", "mask_every", "staleness_power")


@dataclasses.dataclass(frozen=True)
class ScapeOptions(Exchange):
    """Holds the arguments of `scape`, except for the learning rate and weight decay.

    Three fields hold what `scape` documents as a value of another option. Both spellings are accepted:

        block_size="leaf"          selection="leaf", where block_size is the size below which leaves are dense
        sharded=jnp.float32        sharded=True, working_dtype=jnp.float32
        skip_nonfinite="kept"      finite_check="kept"
    """

    skip_nonfinite: Any = True
    density: float = DENSITY
    b1: Any = 0.9
    b2: Any = 0.95
    eps: Any = 1e-8
    clip_order: ClipOrder = "before"
    bias_correction: BiasCorrection = "both"
    block_size: Any = BLOCK_SIZE
    codec: Codec = "auto"
    payload_dtype: Any = "float32"
    dense: Callable[[str], bool] | None = None
    density_warmup_steps: Any = None  # the rule's default
    rule: Rule = "paper"
    staleness_power: float = 0.0
    implementation: Implementation = None
    sharded: Any = False
    mask_every: int = 1  # steps for which one mask is used
    selection: Literal["block", "leaf"] = "block"
    finite_check: Literal["all", "kept"] = "all"
    working_dtype: Any = None

    def __post_init__(self) -> None:
        self._normalize_aliases()
        super().__post_init__()
        self._check_values()
        self._check_combinations()

    def _normalize_aliases(self) -> None:
        defaults = {field.name: field.default for field in dataclasses.fields(self)}
        defaults["density_warmup_steps"] = COMPENSATED_WARMUP_STEPS if self.compensates else 0
        changed = {name: defaults[name] for name in _STATIC_NUMBERS if getattr(self, name) is None}
        changed |= {"b1": check.clamp_decay(self.b1), "b2": check.clamp_decay(self.b2)}
        if self.payload_dtype is None:
            changed["payload_dtype"] = defaults["payload_dtype"]
        if isinstance(self.block_size, str) and self.block_size == "leaf":
            changed |= {"block_size": BLOCK_SIZE, "selection": "leaf"}
        if isinstance(self.sharded, str | type | np.dtype):
            changed |= {"sharded": True, "working_dtype": self.sharded}
        if self.skip_nonfinite == "kept":
            changed |= {"skip_nonfinite": True, "finite_check": "kept"}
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
        check_integer("block_size", self.block_size, 32, "Typical: 4096.")
        if self.block_size % 32:
            raise ValueError(f"block_size must be a multiple of 32, got {self.block_size}. Typical: 4096.")
        check_integer("mask_every", self.mask_every, 1, "Use 1 for a new mask in every step.")
        check_integer("density_warmup_steps", self.density_warmup_steps, 0, "0 disables the warm-up.")
        if self.density_warmup_steps >= 1 << 24:
            raise ValueError(
                f"density_warmup_steps must be below 2**24, got {self.density_warmup_steps}. Use fewer."
            )
        check_static_number("staleness_power", self.staleness_power)
        check_number(
            "staleness_power", self.staleness_power, "in [0, 4]", lambda p: 0 <= p <= 4, "0 disables it."
        )
        check.check_payload_dtype(self.payload_dtype)

    def _check_combinations(self) -> None:
        if self.rule != "paper" and (self.staleness_power or self.clip_order == "paper"):
            raise ValueError(
                f"staleness_power and clip_order='paper' are for rule='paper', got {self.staleness_power} and "
                f"{self.clip_order!r} with rule={self.rule!r}, which takes waiting into account itself. Leave them out."
            )
        if self.rule == "replay_adam" and self.bias_correction != "both":
            raise ValueError(
                f"bias_correction {self.bias_correction!r} does not work with rule='replay_adam', which corrects both "
                "moments. Leave it out."
            )
        if self.sharded:
            check.check_payload_dtype(self.copy_dtype, "sharded")
        elif self.working_dtype is not None:
            raise ValueError(
                f"working_dtype {self.working_dtype} has no effect without sharded=True. Leave it out."
            )
        if self.implementation in ("pallas", "triton"):
            if reason := self.no_kernel():
                raise NotImplementedError(
                    f"implementation={self.implementation!r}: there is no kernel for {reason}. Use None."
                )
            if self.shards_moments:
                form = "sharded=True" if self.sharded else f"rule={self.rule!r}"
                raise NotImplementedError(
                    f"implementation={self.implementation!r}: there are no kernels for {form} yet. Use None."
                )

    @property
    def copy_dtype(self) -> Any:
        """Returns the dtype of the working copy of sharded parameters."""
        return jnp.bfloat16 if self.working_dtype is None else self.working_dtype

    @property
    def replays(self) -> bool:
        """Returns whether stale entries replay the steps that they missed."""
        return self.rule in ("replay", "replay_adam")

    @property
    def compensates(self) -> bool:
        """Returns whether owners rotate, stale entries take a longer step, and each worker clips its local gradient."""
        return self.rule == "compensated"

    @property
    def shards_moments(self) -> bool:
        """Returns whether the moments are sharded over the workers, each of which updates its shard for all."""
        return self.sharded or self.replays

    @property
    def counts_ages(self) -> bool:
        """Returns whether the state tracks the steps since each entry was last sent."""
        return self.staleness_power > 0 or self.rule != "paper"

    @property
    def checks_all(self) -> bool:
        """Returns whether every gradient entry is checked for NaN and infinity before the exchange."""
        return self.finite_check == "all"

    @property
    def drops_nonfinite(self) -> bool:
        """Returns whether unsent non-finite entries must be zeroed, so that they do not corrupt the residual.

        If every entry is checked and bad steps are skipped, none ever comes that far.
        """
        return not (self.skip_nonfinite and self.checks_all)

    @property
    def densities(self) -> DensityLevels:
        """Returns the density levels of the warm-up."""
        return DensityLevels.of(self.density, self.density_warmup_steps, self.mask_every)

    def no_kernel(self) -> str | None:
        """Returns the reason why no kernel supports this row layout, or None if one does."""
        if self.selection != "block":
            return f"selection={self.selection!r}, whose rows may have any length"
        if self.block_size & (self.block_size - 1) or self.block_size > MAX_KERNEL_BLOCK:
            return f"block_size={self.block_size}, no power of two up to {MAX_KERNEL_BLOCK}"
        return None

    def layouts(self, tree: PyTree, num_workers: int | None = None) -> tuple[list[LeafLayout], Any]:
        """Returns the row layouts of a pytree for `num_workers`, by default the size of the worker axis."""
        return leaf_layouts(
            tree,
            density=self.density,
            block_size=self.block_size,
            selection=self.selection,
            dense=self.dense,
            by_name=self.shards_moments,  # whose stored buffers have another shape or scale for a dense leaf
            num_workers=collectives.axis_size(self.axis_name) if num_workers is None else num_workers,
        )


STATIC_ARGS = tuple(field.name for field in dataclasses.fields(ScapeOptions) if field.name not in _TRACED)
