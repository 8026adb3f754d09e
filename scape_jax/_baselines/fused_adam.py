"""Runs `adamw` and `adams` as one fused CPU kernel per leaf, with the state and results of their optax chain."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import optax

from _scape_common.typing import Grads, OptState, Params
from pallas_kernels import dense_pass
from pallas_kernels.apply_pass import coefficients
from pallas_kernels.dense_pass.reference import Numbers
from scape_jax._core import collectives
from scape_jax._core.chain import Optimizer, per_leaf_weight_decay
from scape_jax._core.exchange import Control, Exchange
from scape_jax._core.norms import sum_of_squares


@dataclasses.dataclass(frozen=True)
class FusedAdam:
    """Holds the chain ((all-reduce, moments), decay, learning rate) and its settings, to run it as one kernel."""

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
        """Returns the chain as an optimizer that uses the fused kernel for float32 parameters on a CPU."""

        def update(updates: Grads, state: OptState, params: Params = None, **extra: Any) -> tuple[Any, Any]:
            if self._can_use_kernel(updates, state, params):
                return self._fused_step(updates, state, params, extra, change=True)
            return self.chain.update(updates, state, params, **extra)

        def apply(grads: Grads, state: OptState, params: Params, **extra: Any) -> tuple[Any, Any]:
            if self._can_use_kernel(grads, state, params):
                return self._fused_step(grads, state, params, extra, change=False)
            assert self.chain.apply
            return self.chain.apply(grads, state, params, **extra)

        optimizer = Optimizer(self.chain.init, update)
        optimizer.apply, optimizer.wire = apply, self.chain.wire
        return optimizer

    def _can_use_kernel(self, grads: Grads, state: OptState, params: Params) -> bool:
        """Returns whether all hyperparameters are scalars and all arrays are float32 ones that the CPU kernel accepts."""
        if jax.tree.structure(grads) != jax.tree.structure(params) or callable(self.weight_decay):
            return False
        rate = self.learning_rate
        eta = rate(jnp.zeros((), jnp.int32)) if callable(rate) else rate
        if any(map(jnp.ndim, (eta, self.weight_decay, self.b1, self.b2, self.eps))):
            return False
        arrays = jax.tree.leaves((grads, params)) + [x for x in jax.tree.leaves(state) if jnp.ndim(x)]
        are_float32 = all(getattr(x, "dtype", None) == jnp.float32 for x in arrays)
        return are_float32 and dense_pass.LIBRARY.takes(*arrays)

    def _fused_step(
        self, grads: Grads, state: OptState, params: Params, extra: dict[str, Any], *, change: bool
    ) -> tuple[Any, Any]:
        """Returns the updates if `change` is set, and else the new parameters, with the chain's new state."""
        sums, to_mean, stats, ok = self._all_reduce(grads, state, extra)
        # The states of the chain that `make_optimizer` builds. Without weight decay, `decay` is empty.
        (exchange_state, moments), *decay, rate_state = state

        def increment_count(state: OptState) -> Any:
            return state._replace(count=jnp.where(ok, optax.safe_increment(state.count), state.count))

        eta = self.learning_rate
        if callable(eta):
            eta, rate_state = eta(rate_state.count), increment_count(rate_state)
        rule = self._kernel_coefficients(optax.safe_increment(moments.count).astype(jnp.float32))
        decays = per_leaf_weight_decay(self.weight_decay, self.weight_decay_mask, params) or [0.0] * len(sums)
        names = [name for name in moments._fields if name != "count"]  # AdamS has one moment, and AdamW two
        old_moments, results = [jax.tree.leaves(getattr(moments, name)) for name in names], []
        for lam, total, theta, *own_moments in zip(
            decays, sums, jax.tree.leaves(params), *old_moments, strict=True
        ):
            numbers = Numbers._make((ok, to_mean * stats.clip_factor, eta, lam, *rule, change))
            results.append(dense_pass.adam(numbers, total, theta, *own_moments))
        treedef = jax.tree.structure(params)
        result, *new_moments = (treedef.unflatten([x[i] for x in results]) for i in range(1 + len(names)))
        moments = increment_count(moments._replace(**dict(zip(names, new_moments, strict=True))))
        return result, ((exchange_state._replace(stats=stats), moments), *decay, rate_state)

    def _all_reduce(
        self, grads: Grads, state: OptState, extra: dict[str, Any]
    ) -> tuple[list[Any], float, Any, Any]:
        """Returns each leaf's sum over the workers, the factor to their means, the new statistics, and whether to step."""
        exchange, ((exchange_state, _), *_) = self.exchange, state
        # A zero flag spares the pass that looks for non-finite entries, which show in the norm of the sum anyway.
        extra = {"nonfinite": jnp.zeros((), jnp.float32)} | extra
        local = exchange.gradients(grads, state, self.chain.init, extra)
        payload = [g.astype(self.payload_dtype) for g in local.float32]
        axis_name = None if local.overlap.predicts else exchange.axis_name
        control = jnp.stack(local.control).astype(jnp.float32)
        sums, (nonfinite, loss) = collectives.all_reduce_sum((payload, control), axis_name)
        # Sums become means inside the kernel, which spares a pass.
        sums, to_mean = [x.astype(jnp.float32) for x in sums], 1 / collectives.axis_size(axis_name)
        squares = to_mean**2 * sum_of_squares(sums, None if local.parts is None else local.parts.copies)
        control = Control(nonfinite, to_mean * loss)
        return sums, to_mean, *exchange.decide_step(squares, control, exchange_state.stats, local.parts)

    def _kernel_coefficients(self, t: jax.Array) -> tuple[Any, ...]:
        """Returns the kernel's (b1, 1 - b1, b2, 1 - b2, eps, m_scale, v_scale) for step `t`. The scales correct the bias."""
        c, correction = coefficients(t, b1=self.b1, b2=self.b2, eps=self.eps), self.bias_correction
        m_scale = 1 if correction == "none" else 1 / c.m_part
        b2 = c.b2 * m_scale**2 if correction == "momentum" else c.b2
        return c.b1, c.rest1, b2, c.rest2, c.eps, m_scale, c.v_scale if correction == "both" else 1
