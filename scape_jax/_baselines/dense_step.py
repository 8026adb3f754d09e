"""`adamw` and `adams` by a CPU kernel: the state of their optax chain, and its results to rounding, in one pass a leaf."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import optax

from pallas_kernels import dense_pass
from pallas_kernels.apply_pass import coefficients
from pallas_kernels.dense_pass.reference import Numbers
from scape_jax._core import collectives
from scape_jax._core.chain import Optimizer, decay_of_leaves
from scape_jax._core.exchange import Control, Exchange
from scape_jax._core.norms import sum_of_squares


@dataclasses.dataclass(frozen=True)
class DenseStep:
    """The chain ((all-reduce, moments), decay, learning rate), and the settings that it was made with."""

    chain: Optimizer
    exchange: Exchange
    payload_dtype: Any
    learning_rate: optax.ScalarOrSchedule
    weight_decay: Any
    weight_decay_mask: Any
    b1: Any
    b2: Any
    eps: Any
    bias_correction: str = "both"

    def optimizer(self) -> Optimizer:
        """The chain, which takes the kernel for float32 parameters on a CPU."""

        def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> tuple[Any, Any]:
            if self._fits(updates, state, params):
                return self._step(updates, state, params, extra, change=True)
            return self.chain.update(updates, state, params, **extra)

        def apply(grads: Any, state: Any, params: Any, **extra: Any) -> tuple[Any, Any]:
            if self._fits(grads, state, params):
                return self._step(grads, state, params, extra, change=False)
            assert self.chain.apply
            return self.chain.apply(grads, state, params, **extra)

        optimizer = Optimizer(self.chain.init, update)
        optimizer.apply, optimizer.wire = apply, self.chain.wire
        return optimizer

    def _fits(self, grads: Any, state: Any, params: Any) -> bool:
        if jax.tree.structure(grads) != jax.tree.structure(params) or callable(self.weight_decay):
            return False
        rate = self.learning_rate
        eta = rate(jnp.zeros((), jnp.int32)) if callable(rate) else rate
        if any(map(jnp.ndim, (eta, self.weight_decay, self.b1, self.b2, self.eps))):
            return False
        arrays = jax.tree.leaves((grads, params)) + [x for x in jax.tree.leaves(state) if jnp.ndim(x)]
        return all(getattr(x, "dtype", None) == jnp.float32 for x in arrays) and dense_pass.LIBRARY.takes(
            *arrays
        )

    def _step(
        self, grads: Any, state: Any, params: Any, extra: dict[str, Any], *, change: bool
    ) -> tuple[Any, Any]:
        exchange = self.exchange
        # The norm of the sum shows what is not finite.
        own = exchange.gradients(
            grads, state, self.chain.init, {"nonfinite": jnp.zeros((), jnp.float32)} | extra
        )
        (exchanged, moments), *decay, rate = state
        sent = [g.astype(self.payload_dtype) for g in own.float32], jnp.stack(own.control).astype(jnp.float32)
        sums, (nonfinite, loss) = collectives.all_sum(sent, exchange.axis_name)
        # Sums become means inside the kernel, which spares a pass.
        sums, share = [x.astype(jnp.float32) for x in sums], 1 / collectives.axis_size(exchange.axis_name)
        squares = share**2 * sum_of_squares(sums, None if own.parts is None else own.parts.copies)
        stats, ok = exchange.decide_step(
            squares, Control(nonfinite, share * loss), exchanged.stats, own.parts
        )

        def counted(state: Any) -> Any:
            return state._replace(count=jnp.where(ok, optax.safe_increment(state.count), state.count))

        eta = self.learning_rate
        if callable(eta):
            eta, rate = eta(rate.count), counted(rate)
        rule = self._rule(optax.safe_increment(moments.count).astype(jnp.float32))
        lams = decay_of_leaves(self.weight_decay, self.weight_decay_mask, params) or [0.0] * len(sums)
        new = [
            dense_pass.adam(Numbers._make((ok, share * stats.clip_factor, eta, lam, *rule, change)), *arrays)
            for lam, *arrays in zip(lams, sums, *map(jax.tree.leaves, (params, *moments[1:])), strict=True)
        ]
        out, *trees = (own.treedef.unflatten([of_leaf[i] for of_leaf in new]) for i in range(len(moments)))
        first = exchanged._replace(stats=stats), counted(type(moments)(moments.count, *trees))
        return out, (first, *decay, rate)

    def _rule(self, t: jax.Array) -> tuple[Any, ...]:
        """The fields of `Numbers` from b1 to v_scale, for step t."""
        c, correction = coefficients(t, b1=self.b1, b2=self.b2, eps=self.eps), self.bias_correction
        m_scale = 1 if correction == "none" else 1 / c.m_part
        b2 = c.b2 * m_scale**2 if correction == "momentum" else c.b2
        return c.b1, c.rest1, b2, c.rest2, c.eps, m_scale, c.v_scale if correction == "both" else 1
