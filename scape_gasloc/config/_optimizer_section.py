"""Defines the `optimizer` settings."""

import dataclasses
import functools
import math
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, ClassVar, Literal

import scape_jax
from scape_gasloc._fields import Settings, require
from scape_jax.methods import BITS, METHODS, Method

if TYPE_CHECKING:
    OptimizerName = str
else:
    OptimizerName = Literal[tuple(METHODS)]

_DENSE = " or ".join(name for name, kind in METHODS.items() if not kind.compresses)


@dataclasses.dataclass(frozen=True)
class OptimizerConfig(Settings):
    """Configures the optimizer and its communication. `scape_jax.scape` explains each argument."""

    section: ClassVar[str] = "optimizer"

    name: OptimizerName = "scape"
    """The optimizer, which also decides what the workers send in a step. `scape-gasloc train --help` describes each."""
    density: float = 0.1
    """Fraction of its entries that a worker sends in a step: 0.1 sends a tenth, and 1 sends all. SCAPE rounds it to one
    in a whole number, and onebit takes 1, 0.5, 0.25 and so on."""
    b1: float = 0.9
    """Decay of the first moment."""
    b2: float = 0.95
    """Decay of the second moment. For distributed_lion it is the decay of the momentum, which its paper sets to 0.99.
    Its short runs do better with b1 0.5 and b2 0.9."""
    eps: float = 1e-8
    """Added to the root of the second moment."""
    weight_decay: float = 0.1
    """Decoupled weight decay, multiplied by the learning rate."""
    clip_norm: float = 1.0
    """Largest global norm of the workers' mean gradient. Methods that must clip before they exchange let each of W workers
    have sqrt(W) times that. 0 disables clipping."""
    clip_order: Literal["before", "paper"] = "before"
    """before clips the gradient for both moments of SCAPE's rule paper, as the authors' code does. paper clips it only for
    the second moment, as the paper's listing does."""
    bias_correction: Literal["both", "none", "momentum"] = "both"
    """Which moments are bias-corrected."""
    selection: Literal["block", "leaf"] = "block"
    """Whether SCAPE's rule paper selects the top entries in each block, or in each worker's shard of a parameter array as
    the paper does."""
    block_size: int = 4096
    """Entries in a block, the unit in which entries are selected or rotated. Smaller parameter arrays are sent dense."""
    codec: Literal["auto", "bitmap", "index"] = "auto"
    """Encoding of the masks of SCAPE's rule paper. auto takes the smaller one."""
    payload_dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """Dtype of the exchanged values. auto is int8 for SCAPE's rule compensated, and else float32."""
    density_warmup_fraction: float = 0.0
    """Fraction of the run in which the density falls to its final value. The rule compensated needs such a warm-up, so for
    it 0 stands for the default of `scape_jax.scape` or half of a shorter run, and at least the learning rate's warm-up."""
    rule: Literal["compensated", "paper"] = "compensated"
    """SCAPE's update rule. compensated is ours, and takes dense AdamS's settings. paper is the published one."""
    skip_nonfinite: bool = True
    """Skip a step on all workers if any gradient is not finite."""
    skip_spike: float = 0.0
    """Skip a step on all workers if the loss exceeds its recent mean by more than this many nats. 0 disables this."""
    finite_check: Literal["all", "kept"] = "all"
    """all checks every gradient entry for NaN and infinity. With kept, SCAPE's rule paper checks only those that it sends,
    which costs nothing, and treats others that are not finite as zero."""
    implementation: Literal["auto", "xla", "pallas", "triton"] = "auto"
    """How onebit and SCAPE's rule paper compute their update: xla is plain JAX, pallas and triton are GPU kernels, and
    auto uses kernels where they fit. With bits, only xla and auto can be chosen."""
    sharded: bool = False
    """Shard SCAPE's float32 parameters over the workers, and give every worker a bfloat16 copy."""
    offload: Literal["off", "auto", "on"] = "off"
    """Keep each worker's local optimizer state in host memory between steps, and the outer optimizer's state during local
    steps. auto does so if the devices support it."""
    dense: tuple[str, ...] = ("norm", "bias", "scale")
    """Parameters whose path contains one of these words are always sent uncompressed."""
    no_decay: tuple[str, ...] = ("norm", "bias", "scale")
    """Parameters whose path contains one of these words have no weight decay."""
    linger: int = 0
    """For how many steps after its last gradient onebit still updates a row or column of a matrix. 3 helps rare tokens."""
    embedding_factor: float = 1.0
    """Multiplies the learning rate, and so the weight decay, of the token embedding and of a tied head. With an untied
    head, width / 8 is typical, with no decay for the embedding."""
    whiten: bool = False
    """Each worker whitens its local gradients before the optimizer compresses them. That lowers the loss of scape and onebit
    and sends no more bytes, for about 2.5 bytes of state per parameter."""
    bits: int = 0
    """adamw, adams and muon quantize their gradients to about this many bits an entry: 1, 2 or 4, by `scape_jax.compress`.
    Their other settings stay as they are. That takes about 4.2 bytes of state per parameter. 0 disables it."""
    overlap: bool = False
    """adamw, adams and muon exchange their gradients during the next step, which computes at predicted parameters. That
    hides a slow link, for a slightly higher loss. It starts after the warm-up, and may change when a run resumes."""
    switched_at: int = 0
    """The trainer sets this to the step at which a resume switched to this optimizer, whose warm-ups count from there."""

    @property
    def _method(self) -> Method:
        method = METHODS[self.name]
        return method.variant(vars(self)) if method.variant else method

    @property
    def has_density(self) -> bool:
        return self._method.takes("density")

    @property
    def _is_compensated(self) -> bool:
        return self.name == "scape" and self.rule == "compensated"

    @property
    def _scape_block_size(self) -> int | Literal["leaf"]:
        """Returns `block_size` as the library takes it, which includes `selection`."""
        return "leaf" if self.name == "scape" and self.selection == "leaf" else self.block_size

    @property
    def _title(self) -> str:
        """Returns the optimizer's display name, such as "whitened adamw in 2 bits"."""
        title = f"whitened {self.name}" if self.whiten else self.name
        if self.bits:
            title += f" in {self.bits} bits" if self.bits > 1 else f" in {self.bits} bit"
        return f"{title} with overlap" if self.overlap else title

    @property
    def _depends_on_sharding(self) -> bool:
        """Returns whether the state is tied to one sharding of the model over a worker's devices."""
        return self._method.has_rows or self.whiten or self.bits > 0

    @property
    def _can_overlap(self) -> bool:
        return not (self._method.compresses or self.whiten or self.offload != "off")

    @property
    def offload_wanted(self) -> bool | Literal["auto"]:
        """Returns `offload` in the form that the libraries accept."""
        return "auto" if self.offload == "auto" else self.offload == "on"

    def decay_warning(self) -> str | None:
        """Returns a warning if the embedding's higher learning rate also speeds up its weight decay, or None."""
        decays = self.weight_decay != 0 and not path_predicate(self.no_decay)("embed/embedding")
        if self.embedding_factor <= 1 or not decays:
            return None
        return (
            f"optimizer.embedding_factor also makes the embedding decay {self.embedding_factor:g} times as fast. "
            f"Use --optimizer.no_decay {' '.join((*self.no_decay, 'embed'))} if you do not want that."
        )

    def check(self) -> None:
        self._check_by_library()
        if not self._method.has_rows:  # else the library has checked it
            self._require_min(32, block_size="4096 is usual.")
        if self._method.takes("linger"):
            self._require_min(0, linger="0 disables it.")
        self._require_min(
            0,
            weight_decay="0 disables decay.",
            clip_norm="0 disables clipping.",
            skip_spike="0 disables skipping for that.",
        )
        for key, hint in (("eps", "1e-8 is usual."), ("embedding_factor", "1 disables it.")):
            value = getattr(self, key)
            require(0 < value < math.inf, f"optimizer.{key} must be positive and finite, got {value}. {hint}")
        require(
            self.embedding_factor == 1 or not self.sharded,
            f"optimizer.embedding_factor must be 1 with optimizer.sharded, got {self.embedding_factor}. Leave one of the "
            "two out.",
        )
        self._require_fractions("density_warmup_fraction")
        allows_xla = self.implementation in ("auto", "xla")
        require(
            not self.sharded or (self._method.takes("sharded") and allows_xla),
            f"optimizer.sharded needs optimizer.name {names_taking('sharded')} and implementation auto or xla, got "
            f"{self.name} and {self.implementation}. Leave it out for the others.",
        )
        require(
            not self._is_compensated or (self.clip_order == "before" and allows_xla),
            f"optimizer.rule compensated needs optimizer.clip_order before and implementation auto or xla, got "
            f"{self.clip_order} and {self.implementation}. Leave these out, or use --optimizer.rule paper.",
        )
        if self.bits:
            self._check_bits()
        require(
            not self.overlap or self._can_overlap,
            f"optimizer.overlap needs optimizer.name {_DENSE}, whiten False and offload off, got {self.name}, {self.whiten} "
            f"and {self.offload}. Set these, or use --optimizer.overlap False.",
        )

    def _check_by_library(self) -> None:
        """Validates b1, b2, density and block_size by building the optimizer with them, and records its errors.

        If this optimizer does not take one of the first three, it is validated by building SCAPE instead.
        """
        method, common = self._method, ("b1", "b2", "density")
        taken = [key for key in (*common, "block_size") if method.takes(key)]
        not_taken = [key for key in common if not method.takes(key)]
        error_context = "" if method.build is scape_jax.scape else f" with optimizer.name {self.name}"
        any_rate = 0.0
        self._validate_with(functools.partial(method.build, any_rate), *taken, when=error_context)
        self._validate_with(functools.partial(scape_jax.scape, any_rate), *not_taken)

    def _check_bits(self) -> None:
        require(
            self.bits in BITS,
            f"optimizer.bits must be 0, 1, 2 or 4, got {self.bits}. 2 is usual, and 0 disables it.",
        )
        require(
            not self._method.compresses,
            f"optimizer.bits needs optimizer.name {_DENSE}, got {self.name}, which compresses in its own way. Choose one of "
            "these, or use --optimizer.bits 0.",
        )
        for key, allowed, default in (
            ("payload_dtype", ("auto", "float32"), "auto"),
            ("dense", (OptimizerConfig.dense,), " ".join(OptimizerConfig.dense)),
        ):
            require(
                getattr(self, key) in allowed,
                f"optimizer.{key} cannot be {getattr(self, key)} with optimizer.bits, which decides how each parameter is "
                f"sent. Use --optimizer.{key} {default}, or --optimizer.bits 0.",
            )


def names_taking(setting: str) -> str:
    """Lists the optimizers that accept a setting, for error messages."""
    return " or ".join(name for name, method in METHODS.items() if method.takes(setting))


def allows_bits(chosen: Collection[str]) -> bool:
    """Returns whether AdamW with `optimizer.bits` supports all the `chosen` settings."""
    keys = {key.removeprefix("optimizer.") for key in chosen if key.startswith("optimizer.")}
    of_trainer = ("bits", "overlap", "offload", "no_decay", "embedding_factor")
    return "payload_dtype" not in keys and all(k in of_trainer or METHODS["adamw"].takes(k) for k in keys)


def path_predicate(words: tuple[str, ...]) -> Callable[[str], bool]:
    """Returns a function that is true for paths which contain one of the words."""
    return lambda path: any(word in path.lower() for word in words)
