"""The section of the optimizer and its exchange."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar, Literal

import scape_jax
from scape_gasloc.config._fields import Settings
from scape_gasloc.config._optimizers import OPTIMIZERS, Kind, names_taking
from scape_gasloc.config._problems import require

if TYPE_CHECKING:
    OptimizerName = str
else:
    OptimizerName = Literal[tuple(OPTIMIZERS)]


@dataclasses.dataclass(frozen=True)
class OptimizerConfig(Settings):
    """The optimizer and its exchange; `scape_jax.scape` explains each argument."""

    section: ClassVar[str] = "optimizer"

    name: OptimizerName = "scape"
    """The optimizer, which also decides what the workers exchange in a step; `train --help` lists them."""
    density: float = 0.1
    """Fraction of the entries that is exchanged in a step, in (0, 1]; sparsity = 1 - density. onebit: 1, 0.5, 0.25 ..."""
    b1: float = 0.9
    """Decay of the first moment."""
    b2: float = 0.95
    """Decay of the second moment. distributed_lion: of its momentum, published with 0.99."""
    eps: float = 1e-8
    """Added to the root of the second moment."""
    weight_decay: float = 0.1
    """Decoupled weight decay, multiplied by the learning rate."""
    clip_norm: float = 1.0
    """Maximum global norm of the averaged gradient. 0 disables clipping."""
    clip_order: Literal["before", "paper"] = "before"
    """Clip before the moment is rebuilt, or where the paper's listing does."""
    bias_correction: Literal["both", "none", "momentum"] = "both"
    """Which moments are bias-corrected."""
    selection: Literal["block", "leaf"] = "block"
    """Choose the kept entries per block of entries, or per leaf as in the paper."""
    block_size: int = 4096
    """Entries per block."""
    codec: Literal["auto", "bitmap", "index"] = "auto"
    """Encoding of the masks. auto takes the smaller one."""
    payload_dtype: Literal["float32", "bfloat16"] = "float32"
    """Dtype of the exchanged values."""
    density_warmup_fraction: float = 0.0
    """Fraction of the run in which the density falls from 1 to its value."""
    mask_every: int = 1
    """Choose a new mask every n steps."""
    rule: Literal["paper", "replay", "replay_adam"] = "paper"
    """replay (scape): entries that waited take all AdamS steps that they missed at once; replay_adam: the Adam steps."""
    revision: Literal[1, 2] = 2
    """Version of onebit. Runs begun by the first release continue with 1, which also moves parameters without a gradient."""
    staleness_power: float = 0.0
    """Divide the gradient of an entry that waited t steps by t**power in the second moment."""
    skip_nonfinite: bool = True
    """Skip a step on all workers if any gradient is not finite."""
    skip_spike: float = 0.0
    """Skip a step on all workers if the loss exceeds its recent mean by more than this many nats. 0 disables this."""
    finite_check: Literal["all", "kept"] = "all"
    """Check all gradients for that. kept (scape) checks only those sent, which costs nothing; others count as zero."""
    implementation: Literal["auto", "xla", "pallas", "triton"] = "auto"
    """The update of scape or onebit in plain JAX (xla) or by GPU kernels. auto uses GPU or CPU kernels where they fit."""
    sharded: bool = False
    """Keep parameters and moments in float32 with one worker each, and a bfloat16 copy on all (scape only)."""
    offload: Literal["off", "auto", "on"] = "off"
    """Keep each worker's own state in host memory between steps, and with outer.name the outer optimizer's state during
    steps. auto does so if the devices support it."""
    dense: tuple[str, ...] = ("norm", "bias", "scale")
    """Leaves whose path contains one of these words are always exchanged in full."""
    no_decay: tuple[str, ...] = ("norm", "bias", "scale")
    """Leaves whose path contains one of these words have no weight decay."""
    linger: int = 0
    """onebit: rows and columns go on moving for this many steps after a gradient. 3 helps rare tokens."""
    embedding_factor: float = 1.0
    """The token embedding learns and decays at this many times the learning rate, and a tied head with it. The ladder of
    sizes takes width / 8 and no decay."""

    @property
    def _kind(self) -> Kind:
        return OPTIMIZERS[self.name]

    @property
    def is_sparse(self) -> bool:
        return self._kind.compresses

    @property
    def has_density(self) -> bool:
        return self._kind.takes("density")

    @property
    def offload_wanted(self) -> bool | Literal["auto"]:
        """`offload` as the libraries take it."""
        return "auto" if self.offload == "auto" else self.offload == "on"

    def decay_warning(self) -> str | None:
        """A warning if the embedding's higher rate also speeds up its weight decay, or None."""
        if (
            self.embedding_factor <= 1
            or not self.weight_decay
            or path_predicate(self.no_decay)("embed/embedding")
        ):
            return None
        return (
            f"optimizer.embedding_factor also makes the embedding decay {self.embedding_factor:g} times as fast. "
            f"Use --optimizer.no_decay {' '.join((*self.no_decay, 'embed'))} if you do not want that."
        )

    def check(self) -> None:
        # A setting that this optimizer does not have must still be one that SCAPE could take.
        keys = ("b1", "b2", "mask_every", "density", "block_size", "staleness_power")
        own = [key for key in keys if self._kind.takes(key)]
        when = "" if self._kind.build is scape_jax.scape else f" with optimizer.name {self.name}"
        self._accepted_by(functools.partial(self._kind.build, 0.0), *own, when=when)
        others = [key for key in keys if key not in own and key != "block_size"]
        self._accepted_by(functools.partial(scape_jax.scape, 0.0), *others)
        self._at_least(0, linger="0 disables it.")
        require(
            not (self._kind.takes("linger") and self.linger) or self.revision > 1,
            "optimizer.linger needs optimizer.revision 2, got 1, in which all parameters move. Leave it out.",
        )
        self._at_least(
            0,
            weight_decay="0 disables decay.",
            clip_norm="0 disables clipping.",
            skip_spike="0 disables skipping for that.",
        )
        require(
            0 < self.eps < math.inf,
            f"optimizer.eps must be positive and finite, got {self.eps}. 1e-8 is usual.",
        )
        require(
            0 < self.embedding_factor < math.inf,
            f"optimizer.embedding_factor must be positive and finite, got {self.embedding_factor}. 1 disables it.",
        )
        require(
            self.embedding_factor == 1 or not self.sharded,
            f"optimizer.embedding_factor must be 1 with optimizer.sharded, got {self.embedding_factor}. Leave one of the "
            "two out.",
        )
        self._fractions("density_warmup_fraction")
        in_jax = self.implementation in ("auto", "xla")
        require(
            not self.sharded or (self._kind.takes("sharded") and in_jax),
            f"optimizer.sharded needs optimizer.name {names_taking('sharded')} and implementation auto or xla, got "
            f"{self.name} and {self.implementation}. Leave it out for the others.",
        )
        plain = in_jax and self.clip_order == "before" and not self.staleness_power
        require(
            self.rule == "paper" or (self._kind.takes("rule") and plain),
            f"optimizer.rule {self.rule} needs optimizer.name {names_taking('rule')}, implementation auto or xla, "
            f"clip_order before and staleness_power 0, got {self.name}, {self.implementation}, {self.clip_order} and "
            f"{self.staleness_power}. Set these, or leave the rule out.",
        )


def path_predicate(words: tuple[str, ...]) -> Callable[[str], bool]:
    """Returns a function that is true for paths which contain one of the words."""
    return lambda path: any(word in path.lower() for word in words)
