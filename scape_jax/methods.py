"""Lists the methods by name, with what a trainer needs to build each and to plan its run from shapes alone."""

from typing import Any

from _scape_common.typing import Params
from scape_jax._baselines import all_reduce, demo, distributed_lion, muon, sparseloco, topk
from scape_jax._compress.layout import BITS
from scape_jax._compress.layout import sent_bytes as compress_bytes
from scape_jax._compress.transformation import COMPRESS
from scape_jax._core.chain import chain_with_metadata
from scape_jax._core.method import Cost, Method, Stage
from scape_jax._core.wire import WireBytes, dense_bytes
from scape_jax._onebit.optimizer import ONEBIT
from scape_jax._optax.node_traffic import flat_mesh_factor, node_bytes
from scape_jax._scape.compensated.windows import warmup_ends
from scape_jax._scape.optimizer import SCAPE
from scape_jax._whiten.cost import WHITEN

__all__ = [
    "BITS",
    "COMPRESS",
    "METHODS",
    "WHITEN",
    "Cost",
    "Method",
    "Stage",
    "chain_with_metadata",
    "flat_mesh_factor",
    "node_bytes",
    "warmup_ends",
    "wire_bytes",
]

METHODS: dict[str, Method] = {
    "scape": SCAPE,
    "onebit": ONEBIT,
    "adamw": all_reduce.ADAMW,
    "adams": all_reduce.ADAMS,
    "muon": muon.MUON,
    "topk_adamw": topk.TOPK_ADAMW,
    "topk_adams": topk.TOPK_ADAMS,
    "demo": demo.DEMO,
    "sparseloco": sparseloco.SPARSELOCO,
    "distributed_lion": distributed_lion.DISTRIBUTED_LION,
}
# Exchanges that go before any optimizer.
_EXCHANGES = {"compress": compress_bytes, "all_reduce": dense_bytes, "topk": topk.sent_bytes}


def wire_bytes(
    params: Params, *, num_workers: int, step: int | None = None, method: str = "scape", **options: Any
) -> WireBytes:
    """Returns the bytes that one worker sends in a step, in closed form and without running anything.

    Args:
      params: the parameters or their ShapeDtypeStructs.
      num_workers: W.
      step: step number from 1 (step 1 is dense, warm-up steps have their own densities); None for a step after all warm-up
        that gathers a mask.
      method: "compress", "scape", "all_reduce" (`adams`, `adamw`), "topk", "demo", "sparseloco", "onebit" or
        "distributed_lion".
      **options: those of the optimizer. "scape" uses density, block_size, codec, payload_dtype, dense, density_warmup_steps,
        rule and sharded, and ignores the others. "all_reduce" takes payload_dtype, "topk" and "sparseloco" density and
        block_size, "demo" all three, "onebit" density, block_size, dense and density_warmup_steps.

    Raises:
      ValueError: num_workers or step below 1, or an option outside its range.

    Example:
      >>> import jax, jax.numpy as jnp, scape_jax
      >>> params = {"w": jax.ShapeDtypeStruct((4096, 4096), jnp.float32)}
      >>> sent = scape_jax.wire_bytes(params, num_workers=64, density=0.01)
      >>> round(sent.ratio)
      245
    """
    if num_workers < 1:
        raise ValueError(f"num_workers must be >= 1, got {num_workers}.")
    if step is not None and step < 1:
        raise ValueError(f"step counts from 1, got {step}.")
    formulas: dict[str, Any] = {name: x.sent_bytes for name, x in METHODS.items()} | _EXCHANGES
    if method not in formulas:
        raise ValueError(f"method must be one of {', '.join(map(repr, sorted(formulas)))}, got {method!r}.")
    given = {name: x for name, x in options.items() if x is not None}
    return formulas[method](params, num_workers, step, **given)
