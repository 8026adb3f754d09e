"""Defines realistic leaf shapes and kernel calls for tests and benchmarks."""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels._rows import BLOCK, Rows


@dataclasses.dataclass(frozen=True)
class Leaf:
    """Describes a parameter and the density at which its rows are sparsified."""

    shape: tuple[int, ...]
    density: float
    dtype: str = "float32"
    block: int = BLOCK

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def rows(self) -> Rows:
        """Returns the row layout in which each row keeps max(1, round(density * length)) entries."""
        whole = Rows(self.size, self.block)
        k, k_last = (max(1, round(self.density * n)) for n in (self.block, whole.last))
        return Rows(self.size, self.block, k if whole.count > 1 else k_last, k_last)

    def entries(self) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(self.shape, self.dtype)

    def words(self) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct((self.rows.words,), jnp.uint32)

    def cut(self, *names: str) -> dict[str, Any]:
        """Returns the named row settings as keyword arguments for an operation."""
        values = {"k": self.rows.k, "k_last": self.rows.k_last, "block": self.block, "size": self.size}
        return {name: values[name] for name in names}


@dataclasses.dataclass(frozen=True)
class Call:
    """Describes one call, operation(*arrays, **static)."""

    arrays: tuple[jax.ShapeDtypeStruct, ...]
    static: dict[str, Any]


# llama500m's leaves at the usual densities of SCAPE, then shapes that no block divides.
LEAVES = {
    "mlp_10": Leaf((16, 4096, 1536), 0.1),
    "mlp_1": Leaf((16, 4096, 1536), 0.01),
    "embedding_1": Leaf((32000, 1536), 0.01),
    "attention_bfloat16_10": Leaf((16, 1536, 768), 0.1, "bfloat16"),
    "odd_tail": Leaf((1000, 37), 0.1),
    "odd_tail_bfloat16": Leaf((1000, 37), 0.172, "bfloat16"),
    "block_plus_1": Leaf((BLOCK + 1,), 1.0),
    "short_rows": Leaf((1000, 37), 0.1, block=256),
    "long_rows": Leaf((1000, 37), 0.1, block=8192),
    "tiny": Leaf((13,), 0.2),
}
