"""Lists the training methods that can be simulated, and computes their traffic with the libraries' formulas."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

import gasloc_jax
import scape_jax
from _scape_common.typing import Params
from gasloc_jax._gossip.modulo import Modulo
from gasloc_jax._round.fragments import Fragments
from scape_gasloc._fields import did_you_mean


@dataclasses.dataclass(frozen=True)
class Method:
    """Describes a distributed training method to simulate.

    Attributes:
      name: shown in tables.
      make: makes an optimizer of scape_jax, which exchanges in every step, or an outer optimizer of gasloc_jax.
      fragments: the number of model fragments, of which each round exchanges one.
      bits: of `scape_jax.compress`, if that makes the exchange.
    """

    name: str
    make: Callable[[], Any] = dataclasses.field(repr=False)
    fragments: int = 1
    bits: int = 0

    @functools.cached_property
    def optimizer(self) -> Any:
        return self.make()

    @property
    def in_rounds(self) -> bool:
        return isinstance(self.optimizer, gasloc_jax.OuterOptimizer)


@dataclasses.dataclass(frozen=True)
class Exchange:
    """Holds the bytes that a worker sends in a step or round, by collective.

    Attributes:
      sent_bytes: total of the busiest worker, computed analytically.
      reduced_bytes: operand of the all-reduce of a step.
      scattered_bytes: operand of a reduce-scatter before it, by which the owners of sharded parameters add gradients.
      gathered_bytes: operand of the all-gather of masks, which may run during the compute.
      late_bytes: operand of an all-gather after the all-reduce: entries kept by top-k, or new values of sharded parameters.
      pool: graphs of the rounds; None for a method that exchanges in every step.
      halves: whether an all-reduce is an all-to-all and an all-gather, as it is for narrow payloads.
    """

    sent_bytes: int
    reduced_bytes: int = 0
    gathered_bytes: int = 0
    late_bytes: int = 0
    pool: gasloc_jax.Pool | None = None
    halves: bool = False
    scattered_bytes: int = 0
    _has_sample: bool = False  # a short message that each one has to wait for


ROUNDS = 16  # to simulate by default


def exchange_of(method: Method, params: Params, workers: int) -> Exchange:
    """Computes the traffic of `method` among W workers. `params` may be abstract, and nothing runs on a device."""
    optimizer = method.optimizer
    if not method.in_rounds:
        wire = optimizer.wire(params, num_workers=workers, step=None)
        # A method with an all-reduce gathers its masks before that, and whatever else it gathers afterwards. The masks'
        # bytes count all W - 1 receivers, and the operand is one copy.
        mask_operand = wire.mask_bytes // max(workers - 1, 1) if wire.all_reduce_operand else 0
        return Exchange(
            sent_bytes=wire.total_bytes,
            reduced_bytes=wire.all_reduce_operand,
            gathered_bytes=mask_operand,
            late_bytes=wire.all_gather_operand - mask_operand,
            scattered_bytes=wire.reduce_scatter_operand,
        )
    sent = params
    if method.fragments > 1:
        fragments = Fragments(method.fragments)
        fragments.check(params)
        sent = jax.eval_shape(fragments.take, params, jax.ShapeDtypeStruct((), jnp.int32))
    sent_bytes, payload = optimizer.bytes_per_round(sent, workers), optimizer.mixer.payload
    pool = optimizer.pool(workers)
    # Gossip in int4, which groups use too, first sends a short sample of the parameters.
    has_sample = isinstance(payload, Modulo) or pool.group_size > 1
    return Exchange(sent_bytes, pool=pool, halves=not payload.lossless, _has_sample=has_sample)


def scape_method(name: str, density: float, **options: Any) -> Method:
    """Returns the simulated method for SCAPE at a density, with further options of `scape_jax.scape`."""
    return Method(name, lambda: scape_jax.scape(1e-3, density, axis_name="data", **options))


def compressed_method(optimizer: str, bits: int) -> Method:
    """Returns the simulated method for a dense optimizer with `optimizer.bits`. Only its traffic is modelled."""
    return Method(f"{optimizer}_{bits}bit", lambda: scape_jax.compress("data", bits), bits=bits)


def _gasloc_factory(
    topology: Callable[[], gasloc_jax.Topology], payload_dtype: DTypeLike | None = None
) -> Callable[[], Any]:
    return lambda: gasloc_jax.gasloc(None, topology(), "worker", payload_dtype=payload_dtype)


def _make_methods() -> tuple[Method, ...]:
    methods = [
        Method("adamw", lambda: scape_jax.adamw(1e-3, axis_name="data")),
        Method("adams", lambda: scape_jax.adams(1e-3, axis_name="data")),
        Method("adams_bf16", lambda: scape_jax.adams(1e-3, axis_name="data", payload_dtype=jnp.bfloat16)),
        Method("onebit", lambda: scape_jax.onebit(1e-3, axis_name="data")),
        Method("onebit_d0.25", lambda: scape_jax.onebit(1e-3, 0.25, axis_name="data")),
    ]
    for density in (0.1, 0.01):
        for codec in ("bitmap", "index"):
            methods.append(scape_method(f"scape_d{density:g}_{codec}", density, rule="paper", codec=codec))
        methods.append(
            scape_method(f"scape_d{density:g}_bf16", density, rule="paper", payload_dtype=jnp.bfloat16)
        )
    methods.append(Method("diloco", lambda: gasloc_jax.diloco(axis_name="worker")))
    for peers, topology in ((1, gasloc_jax.random_pairs), (2, gasloc_jax.random_ring)):
        for suffix, dtype in (("", None), ("_bf16", jnp.bfloat16), ("_int8", jnp.int8), ("_int4", jnp.int4)):
            methods.append(Method(f"gasloc_{peers}peer{suffix}", _gasloc_factory(topology, dtype)))
    methods.append(Method("gasloc_1peer_fragments4", _gasloc_factory(gasloc_jax.random_pairs), fragments=4))
    return tuple(methods)


METHODS: dict[str, Method] = {method.name: method for method in _make_methods()}


def resolve_method(method: str | Method) -> Method:
    """Looks up a method by name. For an unknown one, raises ValueError with the closest name."""
    if isinstance(method, Method):
        return method
    if method not in METHODS:
        raise ValueError(
            f"method must be one of {', '.join(METHODS)}, got {method!r}.{did_you_mean(method, tuple(METHODS))}"
        )
    return METHODS[method]
