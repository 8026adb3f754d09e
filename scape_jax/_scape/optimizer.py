"""Defines SCAPE, an AdamS whose workers exchange only the entries of a shared mask (arXiv 2607.01678, Algorithm 1).

One step of worker n, as computed here (docs/algorithms.md maps the letters):

    mt^n  = b1 m_{t-1} + (1-b1) g^n + e^n             semi-updated first moment
    e^n  <- mt^n off M_{t-1}, 0 on it                  residual
    ghat  = mean_n (g^n + e^n / (1-b1)) on M_{t-1}     the only all-reduce
    ghat  = clip_by_global_norm(ghat)
    m_t, u_t = AdamS(ghat, m_{t-1}) on M_{t-1}, 0 off it
    M_t   = refresh(|mt^n|): each owner selects in its own rows; gathered at the start of the next step

Two things differ from the paper's listing, neither in what is computed. The paper sends mt^n[M] and subtracts
b1 m_{t-1} from the mean; m_{t-1} is the same on all workers, so sending g + e/(1-b1) gives the same ghat without the
cancellation. And m and e never overlap (m_t is zero off M_{t-1}, e_t is zero on it), so one buffer h holds both.

`plain.scape_step` is the same in a few lines of readable JAX.

`step.py` takes a step from one state to the next; the lines of ghat, m_t and u_t are in `rule.py`.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from _scape_common.typing import LeafMask
from scape_jax._core.adams import BiasCorrection, output_dtypes
from scape_jax._core.chain import Optimizer, decaying_leaves, per_leaf_weight_decay
from scape_jax._core.checks import check_rates
from scape_jax._core.exchange import Implementation
from scape_jax._core.varying import AxisName
from scape_jax._optax.auto_shard_map import auto_shard_map
from scape_jax._scape import sharded as sharded_parameters
from scape_jax._scape.options import ClipOrder, Codec, Rule, ScapeOptions
from scape_jax._scape.state import init
from scape_jax._scape.step import take_step
from scape_jax._scape.types import OutputSpec
from scape_jax._scape.wire import scape_bytes


def scale_by_scape(density: float | None = None, **options: Any) -> optax.GradientTransformationExtraArgs:
    """Applies SCAPE's exchange, error feedback and AdamS update, without a learning rate or weight decay.

    It takes the arguments of `scape` except learning_rate, weight_decay and weight_decay_mask. In a skipped step its state
    is frozen and its update is zero, but later transformations in a chain still advance. `scape` avoids that.
    """
    opts = ScapeOptions(**options | {"density": density})

    def update(updates, state, params=None, **extra_args):
        leaves, treedef = jax.tree.flatten(updates)
        dtypes = output_dtypes(leaves, treedef, params)

        def leaf(i, kept, u, ok):
            return kept.put(jnp.zeros(leaves[i].shape, jnp.float32), u, ok).astype(dtypes[i])

        emit = OutputSpec(leaf, update=True, dtypes=dtypes, eta=-1.0, lam=None, theta=[])
        return take_step(opts, emit, updates, state, extra_args)

    rule = optax.GradientTransformationExtraArgs(functools.partial(init, opts), update)
    return _wrap_with_metadata(rule, opts, None)


def _wrap_with_metadata(tx: Any, opts: ScapeOptions, learning_rate: optax.ScalarOrSchedule) -> Optimizer:
    return auto_shard_map(
        tx,
        opts.axis_name,
        learning_rate,
        wire=functools.partial(scape_bytes, opts),
        final_level=opts.densities.last,
        final_count=opts.densities.final_count,
        mask_every=opts.mask_every,
    )


def _make_scape_optimizer(
    opts: ScapeOptions,
    learning_rate: optax.ScalarOrSchedule,
    weight_decay: optax.ScalarOrSchedule,
    weight_decay_mask: LeafMask,
) -> Optimizer:
    """Builds SCAPE with the update theta <- theta - eta (u + lam theta), both as `update` and as a fused `apply`.

    `update` returns a dense update tree, as optax wants it. `apply` writes the kept entries into the parameters and
    decays the rest in the same pass, so no parameter-sized update ever exists.
    """

    def rates(params, state):
        """Returns the learning rate and each leaf's weight decay. The schedule does not advance in a skipped step."""
        eta = learning_rate(state.count) if callable(learning_rate) else learning_rate
        return eta, per_leaf_weight_decay(weight_decay, weight_decay_mask, params)

    def update(updates, state, params=None, **extra_args):
        leaves, treedef = jax.tree.flatten(updates)
        dtypes = output_dtypes(leaves, treedef, params)
        eta, lam = rates(params, state)
        theta = leaves if lam is None else treedef.flatten_up_to(params)

        def leaf(i, kept, u, ok):
            decay = 0.0 if lam is None else lam[i] * theta[i].astype(jnp.float32)
            change = kept.add(jnp.broadcast_to(jnp.asarray(decay, jnp.float32), leaves[i].shape), u)
            # -0.0 is the one number that leaves every parameter bit-equal when added.
            return jnp.where(ok, -eta * change, -0.0).astype(dtypes[i])

        emit = OutputSpec(leaf, update=True, dtypes=dtypes, eta=eta, lam=lam, theta=theta)
        return take_step(opts, emit, updates, state, extra_args)

    def apply(updates, state, params, **extra_args):
        theta = jax.tree.structure(updates).flatten_up_to(params)
        eta, lam = rates(params, state)

        def leaf(i, kept, u, ok):
            x = theta[i].astype(jnp.float32)
            if kept.at is None:  # the same operations as in the dense optimizers, for the same bits
                change = u.reshape(x.shape) + (0.0 if lam is None else lam[i] * x)
                return jnp.where(ok, x - eta * change, x).astype(theta[i].dtype)
            decayed = x if lam is None else jnp.where(ok, x - (eta * lam[i]) * x, x)
            return kept.add(decayed, jnp.where(ok, -eta * u, -0.0)).astype(theta[i].dtype)

        emit = OutputSpec(leaf, update=False, dtypes=[x.dtype for x in theta], eta=eta, lam=lam, theta=theta)
        return take_step(opts, emit, updates, state, extra_args)

    if opts.sharded:
        decays = functools.partial(decaying_leaves, weight_decay_mask)
        optimizer = sharded_parameters.make_sharded_optimizer(opts, rates, decays)
    else:
        optimizer = Optimizer(functools.partial(init, opts), update)
        optimizer.apply = apply
    return _wrap_with_metadata(optimizer, opts, learning_rate)


def scape(
    learning_rate: optax.ScalarOrSchedule,
    density: float | None = None,
    *,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: LeafMask = None,
    clip_norm: float | None = 1.0,
    clip_order: ClipOrder = "before",
    bias_correction: BiasCorrection = "both",
    axis_name: AxisName = None,
    block_size: int | Literal["leaf"] | None = None,
    codec: Codec = "auto",
    payload_dtype: DTypeLike | None = "float32",
    dense: Callable[[str], bool] | None = None,
    density_warmup_steps: int | None = None,
    rule: Rule = "paper",
    staleness_power: float | None = None,
    skip_nonfinite: bool | Literal["kept"] = True,
    skip_spike: float | None = None,
    implementation: Implementation = None,
    sharded: Any = False,
    # Accepted, but without a use that another option does not serve better; see ScapeOptions.
    selection: Literal["block", "leaf"] = "block",
    mask_every: int | None = None,
    finite_check: Literal["all", "kept"] = "all",
    working_dtype: DTypeLike | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Builds SCAPE, an AdamS with decoupled weight decay that exchanges only a fraction `density` of the entries.

    On the mask M, with e the residual (error feedback) and n the workers,

    .. math::
      \hat g = \mathrm{clip}\Big(\mathrm{mean}_n\,(g^n + e^n/(1-b_1))\Big)

      m_t = b_1 m_{t-1} + (1-b_1)\hat g, \quad v_t = b_2 m_{t-1}^2 + (1-b_2)\hat g^2

      \theta \leftarrow \theta - \eta\,(m_t/(\sqrt{v_t}+\epsilon) + \lambda\theta)

    and off it only the decay acts. Step 1 exchanges everything.

    Communicated per worker and step (W workers, P parameters, ring algorithms): one all-reduce of d*P values of
    `payload_dtype` plus the dense leaves and 8 bytes, and one all-gather of the masks' shards: P/8 bytes as a bitmap,
    2*d*P as 16-bit indices. `scape_jax.wire_bytes` gives the exact counts.
    State per worker: 4 bytes per parameter, 1 bit + 1/W bit for the masks, 1 byte more with staleness_power > 0 or
    rule="compensated".

    Args:
      learning_rate: number or optax schedule of the step count; the first update uses schedule(0).
      density: fraction d of the entries exchanged, in (0, 1]; 0.1 by default. 1.0 is dense AdamS.
      b1: decay of the first moment, in [0, 1).
      b2: weight of the old moment in the rebuilt second one, in [0, 1).
      eps: added to the denominator.
      weight_decay: decoupled, applied to all entries in every step.
      weight_decay_mask: as in optax.adamw, a tree or a function of the parameters.
      clip_norm: largest global norm of the averaged gradient (with its residual), which is scaled down to it; with
        rule="compensated", of each worker's local gradient. None disables clipping.
      clip_order: "before" clips what enters both m and v; "paper" clips only what enters v, as the paper's listing
        does, which makes the step larger whenever clipping acts.
      bias_correction: "both", "none" or "momentum", see `adams_rule`.
      axis_name: mesh axis (or axes) of the workers; None for one worker.
      block_size: B, a multiple of 32, 4096 by default: max(1, round(d*B)) entries are kept in every row of B. Leaves smaller
        than this are dense. "leaf" is the paper's selection, a top-k over each owner's shard of a leaf.
      codec: how masks are encoded: "bitmap", "index", or "auto" for the cheaper one.
      payload_dtype: type of the exchanged values, float32 or bfloat16.
      dense: returns True for the path of each leaf to be sent densely, as scalars, vectors, norm scales and biases are.
      density_warmup_steps: T of d_t = d^min(1, t/T), rounded up to a few levels. By default only step 1 is dense,
        and T is 800 with rule="compensated", which needs a warm-up.
      rule: "paper" is the published rule, written above. "compensated" (ours) is for runs of thousands of steps at dense
        AdamS's settings: the workers take turns to select in each shard, an entry that waited takes a longer step, and each
        worker clips its local gradient. It sends 8 bytes more a step.
        "replay_adam": an entry that waited tau steps takes the tau Adam steps that it missed at once (ours, see
        docs/algorithms.md); b2 = 0.99 suits it. Owners hold both moments and the waiting time, 9/W bytes a parameter; sums
        go to them and updates come back, which sends what the all-reduce did, with padding if rows do not divide among the
        workers. "replay" does so with AdamS, 4/W bytes less. Neither has GPU kernels.
      staleness_power: p: an entry that waited tau steps enters v as ghat / tau^p. 0, the default, is the paper's rule; 1 is
        better at small densities (docs/benchmarks/loss.md).
      skip_nonfinite: a non-finite gradient on any worker makes all workers skip the step, bit for bit. "kept" looks only at
        what is exchanged, which costs no extra read of the gradients; elsewhere a non-finite entry counts as zero, as does
        one beyond 2^40. False takes the step: what is sent reaches the parameters, the rest counts as zero, and the norm in
        the stats is NaN.
      skip_spike: skip a step if the mean loss exceeds its mean over about 20 steps by more than this many nats. A
        lasting rise is accepted in the end. update() needs the `value` for that, as make_train_step gives it. None
        disables this.
      implementation: None takes kernels on GPUs and CPUs where they fit (block_size a power of two up to 8192) and plain JAX
        elsewhere; "xla" is plain JAX everywhere; "pallas" or "triton" is that kind of kernel (the mask's codec is Pallas' in
        both) or NotImplementedError. XLA cannot partition kernels by itself, so with several devices give axis_name.
      sharded: True, or the type jnp.bfloat16 (the same) or jnp.float32, shards the float32 master weights and first moments
        over the workers, at 8/W bytes per parameter. The step takes and returns a working copy in this type (Algorithm 2).
        Use it through make_train_step, by itself or last in a chain; `step.weights` gathers the exact parameters. It has no
        GPU kernels.

    Returns:
      An ordinary optax transformation. With an axis_name it takes per-worker gradients: under `jax.set_mesh` those of
      `scape_jax.value_and_grad`, inside shard_map or pmap the local ones. For optax.inject_hyperparams pass
      static_args=scape_jax.STATIC_ARGS when you set a static number such as density.

    Raises:
      ValueError: a setting is outside its range. TypeError: a leaf is not floating-point. NotImplementedError: the named
        implementation is not for these settings or this device.

    Example:
      >>> import jax.numpy as jnp, optax, scape_jax
      >>> tx = scape_jax.scape(1e-3, density=0.1)
      >>> params = {"w": jnp.ones((64, 128))}
      >>> state = tx.init(params)
      >>> updates, state = tx.update({"w": jnp.ones((64, 128))}, state, params)
      >>> params = optax.apply_updates(params, updates)

    References:
      SCAPE, arXiv 2607.01678, Algorithm 1. AdamS, arXiv 2505.16363.
    """
    arguments = locals()  # ScapeOptions has the options under the same names
    opts = ScapeOptions(**{field.name: arguments[field.name] for field in dataclasses.fields(ScapeOptions)})
    check_rates(learning_rate, weight_decay)
    return _make_scape_optimizer(opts, learning_rate, weight_decay, weight_decay_mask)
