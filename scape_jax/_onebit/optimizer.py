"""Defines `onebit`, a sign-based optimizer with 1-bit quantization in both directions and no second moment.

Ours; each part is known. A gradient in a rotated basis is sent as signs and one scale (DRIVE, arXiv 2105.08339), what was
not sent of a momentum is sent later (DeMo, arXiv 2411.19870), and steps are signs of a gradient with its momentum (Lion,
arXiv 2302.06675). On worker n, H rotates rows of B entries, and T_t are the next d B entries of every row, cyclically:

    r^n <- b1 r^n + H g^n                 the residual
    s^n  = mean|r^n| sign(r^n) on T_t     one bit an entry, to its owner;  r^n <- r^n - s^n
    s    = mean_n s^n on T_t
    m   <- b1^(1/d) m + s on T_t
    q    = sign(s + mu m) on T_t          one bit an entry, to everybody
    theta <- theta - eta (sign(H q) + lam theta)    0 where as many q meet as -q

mean|.| is that of a row's entries in T_t, and sign(0) is 1 in s and q. All parameters move in every step, by a fraction d
of the rotated entries; in step 1 d is 1. Leaves that are too small, or named as norm scales and biases, are sent densely and
take steps of Adam.

One bit can represent neither zero nor an outlier. So workers also flag which rows and columns of a matrix have any gradient
(`touched`), and the others are not updated: unused tokens, frozen parts, idle experts. If the gradients of a row are nearly
equal, H turns them into one large entry, which is sent as a float (`few_bits`). Random signs before H, as in DRIVE, would
also spread such a row, but make training much worse.

A gradient takes 1/d steps to arrive, and acts still longer through m. `linger` lets its rows and columns move for that.

Related: signSGD (arXiv 1810.05291), Distributed Lion (2404.00438), 1-bit Adam (2102.02888) and flattened one-bit SGD
(2405.11095). `plain.onebit_step` is the same in a few lines of readable JAX.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, Unpack

import jax
import jax.numpy as jnp
import optax
from jax import lax

from _scape_common.adams import usable_eps
from _scape_common.arrays.finite import any_nonfinite
from _scape_common.arrays.trees import add_leading_axis
from _scape_common.checks import check_integer, check_number
from _scape_common.codecs import touched
from _scape_common.mesh.axis import AxisName, assume_replicated, mark_varying
from _scape_common.mesh.shared_map import is_shared
from _scape_common.typing import Grads, OptState, ParamMask, Params
from scape_jax._core import collectives
from scape_jax._core.chain import Optimizer, make_optimizer
from scape_jax._core.checks import check_hyperparameters, clamp_decay
from scape_jax._core.exchange import Exchange, Implementation
from scape_jax._core.layout import BLOCK_SIZE, warn_if_dense_by_name
from scape_jax._core.method import Method
from scape_jax._core.step_args import StepArgs
from scape_jax._onebit.backend import check_implementation, select_passes
from scape_jax._onebit.exchange import BitExchange
from scape_jax._onebit.layout import period_levels, quantized_layouts, rows_per_worker, sent_bytes
from scape_jax._onebit.state import LingeringOneBitState, OneBitState
from scape_jax._optax.auto_shard_map import auto_shard_map

MOMENTUM = 0.3


def scale_by_onebit(
    density: float | None = None,
    *,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    momentum: float = MOMENTUM,
    clip_norm: float | None = 1.0,
    axis_name: AxisName = None,
    block_size: int | None = None,
    dense: Callable[[str], bool] | None = None,
    density_warmup_steps: int | None = None,
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
    implementation: Implementation = None,
    linger: int | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Applies the update rule of `onebit`, without a learning rate or weight decay."""
    # None stands for the default of each number that fixes shapes, since inject_hyperparams traces any that it finds there.
    row = BLOCK_SIZE if block_size is None else block_size
    density = 1.0 if density is None else density
    density_warmup_steps = 0 if density_warmup_steps is None else density_warmup_steps
    levels = period_levels(density, row, density_warmup_steps)
    check_hyperparameters(b1, b2, eps)
    b1, b2 = clamp_decay(b1), clamp_decay(b2)
    linger = 0 if linger is None else linger
    hint = f"{MOMENTUM} is usual, 0 disables it."
    check_number("momentum", momentum, "a finite number >= 0", lambda x: 0 <= x < math.inf, hint)
    check_integer("linger", linger, 0, "0 disables it; 3 suits density 0.25.")
    check_implementation(implementation, row)
    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)
    bit_exchange = BitExchange(row, b1, momentum, axis_name)
    adam = optax.scale_by_adam(b1, b2, usable_eps(eps))

    def init(params):
        warn_if_dense_by_name("onebit", params, dense)
        layouts, treedef = quantized_layouts(params, row, dense)
        residual = [jnp.zeros((1, lay.rows * row), jnp.float32) if lay.sparse else None for lay in layouts]
        # At least one: no checkpoint holds an empty array.
        num_owned = max(1, rows_per_worker(layouts, collectives.axis_size(axis_name)))
        dense_zeros = [None if lay.sparse else jnp.zeros(lay.shape, jnp.float32) for lay in layouts]
        state = OneBitState(
            count=jnp.zeros((), jnp.int32),
            residual=treedef.unflatten(residual),
            momentum=jnp.zeros((1, num_owned, row), jnp.float32),
            adam=adam.init(treedef.unflatten(dense_zeros)),
            stats=exchange.init_stats(),
        )
        if not linger:
            return state
        num_flags = sum(touched.num_flags(lay.shape) for lay in layouts if lay.sparse)
        return LingeringOneBitState(*state, steps_left=jnp.zeros((1, max(1, num_flags)), jnp.int32))

    def measure_gradients(passes, gradients, sparse_leaves):
        """Replaces quantized leaves by stand-ins of equal norm for clipping, and returns their nonzero flags too."""
        surveys = {i: passes.survey(gradients.leaves[i]) for i in sparse_leaves}
        float32 = [surveys[i][0] if i in surveys else g for i, g in enumerate(gradients.float32)]
        control = gradients.control
        if not exchange.skip_nonfinite:  # else the norm skips the step
            control = control._replace(nonfinite=jnp.maximum(control.nonfinite, any_nonfinite(float32)))
        flags = [leaf_flags for _, leaf_flags in surveys.values()]
        return dataclasses.replace(gradients, float32=float32, control=control), flags

    def extend_flags(flags, steps_left, ok):
        """Keeps each flag set for `linger` steps after its last gradient, and returns (flags, new `steps_left`)."""
        before = mark_varying(steps_left, axis_name)[0]
        has_gradient = jnp.concatenate(flags)
        after = jnp.where(has_gradient, linger, jnp.maximum(before - 1, 0))
        return [has_gradient | (before > 0)], jnp.where(ok, after, before)[None]

    def quantized_updates(passes, grads, flags, factor, layouts, residuals, m, level, count, ok):
        """Exchanges the quantized leaves, and returns ((new residuals, new momentum), sign updates)."""
        # In the shapes that the state has on a device: XLA copies a buffer that reaches a branch through a reshape.
        residuals, m = jax.tree.map(lambda x: x if is_shared() else x[None], (residuals, m))
        num_workers, shapes = collectives.axis_size(axis_name), [lay.shape for lay in layouts]
        flag_words = touched.to_words(flags, num_workers)
        send = functools.partial(
            bit_exchange.send,
            passes=passes,
            grads=grads,
            factor=factor,
            local_flags=flag_words,
            count=count,
            ok=ok,
        )
        # One branch for each density level that `level` allows.
        periods = [levels.levels[i] for i in levels.reachable_levels(level)]
        branches = [functools.partial(send, x, residuals=residuals, m=m) for x in periods]
        new_residual_rows, m, leaf_signs, flag_words = lax.switch(levels.index_after(count), branches)
        masks = touched.masks(flag_words, shapes)
        steps = []
        for lay, x, mask in zip(layouts, leaf_signs, masks, strict=True):
            signs = assume_replicated(x, axis_name).astype(jnp.float32).reshape(-1)
            steps.append(jnp.where(mask, signs[: lay.size].reshape(lay.shape), 0.0))
        return ([x.reshape(-1) for x in new_residual_rows], m.reshape(-1, row)), steps

    def update(updates: Grads, state: OptState, params: Params = None, **extra_args: Unpack[StepArgs]) -> Any:
        extra_args.setdefault("nonfinite", jnp.float32(0))  # measure_gradients checks them
        gradients = exchange.gradients(updates, state, init, extra_args)
        layouts, treedef = quantized_layouts(updates, row, dense)
        dense_leaves = [i for i, lay in enumerate(layouts) if not lay.sparse]
        sparse_leaves = [i for i, lay in enumerate(layouts) if lay.sparse]
        passes = select_passes(implementation, row, exchange)
        gradients, flags = measure_gradients(passes, gradients, sparse_leaves)
        factor, means, stats, ok = exchange.clip_local(gradients, state.stats, dense_leaves)
        if linger and flags:
            flags, steps_left = extend_flags(flags, state.steps_left, ok)
            state = state._replace(steps_left=steps_left)

        # The dense leaves take a step of Adam.
        dense_means = dict(zip(dense_leaves, means, strict=True))
        dense_grads = treedef.unflatten([dense_means.get(i) for i in range(len(layouts))])
        steps, adam_state = adam.update(dense_grads, state.adam)
        steps = treedef.flatten_up_to(steps)

        # The others exchange their signs.
        stored = treedef.flatten_up_to(state.residual)
        to_local = functools.partial(jax.tree.map, lambda x: mark_varying(x, axis_name)[0])
        residuals, m = to_local(([stored[i] for i in sparse_leaves], state.momentum))
        if sparse_leaves:
            grads, level = [gradients.leaves[i] for i in sparse_leaves], extra_args.get("level")
            sparse_layouts = [layouts[i] for i in sparse_leaves]
            (residuals, m), signs = quantized_updates(
                passes, grads, flags, factor, sparse_layouts, residuals, m, level, state.count, ok
            )
            for i, step in zip(sparse_leaves, signs, strict=True):
                if not exchange.skip_nonfinite:  # a sign cannot show that a gradient was not finite
                    step = jnp.where(jnp.isfinite(stats.grad_norm), step, jnp.nan)
                steps[i] = step

        select_if_ok = functools.partial(jax.tree.map, lambda new, old: jnp.where(ok, new, old))
        residuals_with_axis, m = add_leading_axis((residuals, m))
        new_residuals = dict(zip(sparse_leaves, residuals_with_axis, strict=True))
        return gradients.updates([jnp.where(ok, x, 0.0) for x in steps], params), state._replace(
            count=jnp.where(ok, optax.safe_increment(state.count), state.count),
            residual=treedef.unflatten([new_residuals.get(i) for i in range(len(layouts))]),
            momentum=m,
            adam=select_if_ok(adam_state, state.adam),
            stats=stats,
        )

    wire = functools.partial(sent_bytes, density=density, block_size=row, dense=dense)
    return auto_shard_map(
        optax.GradientTransformationExtraArgs(init, update),
        axis_name,
        wire=functools.partial(wire, density_warmup_steps=density_warmup_steps),
        final_level=levels.last,
        final_count=levels.final_count,
    )


def onebit(
    learning_rate: optax.ScalarOrSchedule,
    density: float | None = None,
    *,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    momentum: float = MOMENTUM,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    axis_name: AxisName = None,
    block_size: int | None = None,
    dense: Callable[[str], bool] | None = None,
    density_warmup_steps: int | None = None,
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
    implementation: Implementation = None,
    linger: int | None = None,
) -> Optimizer:
    """Builds a sign-based optimizer that exchanges one bit per parameter, with error feedback in a Hadamard basis.

    For a large model its traffic approaches 1/32 of dense float32 at density 1, and 1/124 at density 0.25.

    Each leaf is cut into rows of B entries. With R rows and W workers, a worker sends (W-1) ceil(R/W) (d B/4 + 8) bytes per
    step, a quarter of a byte for each row and column of a matrix, and one float32 all-reduce of the dense leaves and 16
    bytes. Its state has 4 B (R + ceil(R/W)) bytes, so 4 (1 + 1/W) per parameter, and 8 per parameter of a dense leaf.

    Args:
      learning_rate: size of every step, about that of AdamW.
      density: d, fraction of the rotated entries sent in a step, cyclically: 1 (the default), a half, a quarter, ...
        Step 1 sends all.
      b1: decay of the residual, of the momentum, and of the first moment of the dense leaves.
      b2, eps: of these leaves.
      momentum: mu, at least 0.
      weight_decay: decoupled.
      weight_decay_mask: as in optax.adamw, a tree or a function of the parameters.
      clip_norm: a limit for the mean gradient's norm. Each of W workers clips at sqrt(W) times that. None disables it.
      block_size: B, entries that are rotated together, a power of two from 32 on; 4096 by default. Smaller leaves are dense.
      dense: returns True for the path of each further leaf that is to be sent uncompressed.
      density_warmup_steps: steps in which d falls from 1 to its value.
      axis_name, skip_nonfinite, skip_spike: as in `all_reduce_gradients`.
      implementation: None takes kernels where they fit, on GPUs with a block_size from 256 to 8192. "xla" is plain JAX;
        "triton" names the GPU kernels.
      linger: rows and columns go on moving for this many steps after their last gradient. Without it a rare token or expert
        gets only the part of its gradient that arrives at once. Take 3, or 1/d - 1 if that is more. It sends no more bytes,
        and makes the state a `LingeringOneBitState`.

    Raises:
      ValueError: a setting is outside its range.
      TypeError: a parameter is not a real floating-point array; names its path.
      NotImplementedError: the named implementation is not for these settings or this device.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.onebit(1e-3, weight_decay=0.1)
      >>> params = {"w": jnp.ones((64, 128))}
      >>> updates, state = tx.update(params, tx.init(params), params)

    References:
      Its parts: DRIVE, arXiv 2105.08339; DeMo, arXiv 2411.19870; Lion, arXiv 2302.06675. Its relatives, with one bit in both
      directions: signSGD with majority vote, arXiv 1810.05291; 1-bit Adam, arXiv 2102.02888;
      `distributed_lion`, arXiv 2404.00438; flattened one-bit SGD, arXiv 2405.11095.
    """
    rule: Any = scale_by_onebit(
        density,
        block_size=block_size,
        dense=dense,
        density_warmup_steps=density_warmup_steps,
        b1=b1,
        b2=b2,
        eps=eps,
        momentum=momentum,
        clip_norm=clip_norm,
        axis_name=axis_name,
        skip_nonfinite=skip_nonfinite,
        skip_spike=skip_spike,
        implementation=implementation,
        linger=linger,
    )
    tx = make_optimizer(rule, learning_rate, weight_decay, weight_decay_mask, norm_finds_nonfinite=True)
    return auto_shard_map(
        tx,
        axis_name,
        learning_rate,
        wire=rule.wire,
        final_level=rule.final_level,
        final_count=rule.final_count,
    )


ONEBIT = Method(
    summary="one bit per parameter",
    build=onebit,
    settings=(
        "density",
        "b1",
        "b2",
        "eps",
        "block_size",
        "dense",
        "density_warmup_steps",
        "implementation",
        "linger",
    ),
    sent_bytes=sent_bytes,
    state_bytes=4,
    sharded_bytes=4,
    update_bytes=27,
    finetuning_rate=0.5,
    has_rows=True,
)
