"""Defines SCAPE, an AdamS whose workers exchange only the entries of a shared mask (arXiv 2607.01678).

`paper/step.py` has the published rule, and `compensated/step.py` ours.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from _scape_common.mesh.axis import AxisName
from _scape_common.typing import ParamMask
from scape_jax._core.adams import BiasCorrection, output_dtypes
from scape_jax._core.chain import Optimizer, decaying_leaves, per_leaf_weight_decay
from scape_jax._core.checks import check_rates
from scape_jax._core.exchange import Implementation
from scape_jax._core.layout import DENSITY
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._core.method import Method
from scape_jax._optax.auto_shard_map import auto_shard_map
from scape_jax._scape import sharded as sharded_parameters
from scape_jax._scape.compensated import step as compensated
from scape_jax._scape.compensated.waits import pending_steps
from scape_jax._scape.options import ClipOrder, Codec, Rule, ScapeOptions, Score
from scape_jax._scape.output import OutputSpec
from scape_jax._scape.paper import step as published
from scape_jax._scape.state import init
from scape_jax._scape.wire import bytes_for_options, scape_bytes


def scale_by_scape(density: float | None = None, **options: Any) -> optax.GradientTransformationExtraArgs:
    """Applies SCAPE's exchange, error feedback and AdamS update, without a learning rate or weight decay.

    It takes the arguments of `scape` except learning_rate, weight_decay and weight_decay_mask. In a skipped step its state
    is frozen and its update is zero, but later transformations in a chain still advance. `scape` avoids that.
    """
    opts = ScapeOptions(density=density, **options)

    def update(updates, state, params=None, **extra_args):
        leaves, treedef = jax.tree.flatten(updates)
        dtypes = output_dtypes(leaves, treedef, params)

        def leaf(i, kept, u, ok):
            return kept.put(jnp.zeros(leaves[i].shape, jnp.float32), u, ok).astype(dtypes[i])

        emit = OutputSpec(leaf, update=True, dtypes=dtypes, eta=-1.0, lam=None, theta=[])
        return _take_step(opts, emit, updates, state, extra_args)

    rule = optax.GradientTransformationExtraArgs(functools.partial(init, opts), update)
    return _wrap_with_metadata(rule, opts, None)


def _wrap_with_metadata(
    tx: Any, opts: ScapeOptions, learning_rate: optax.ScalarOrSchedule | None
) -> Optimizer:
    return auto_shard_map(
        tx,
        opts.axis_name,
        learning_rate,
        wire=functools.partial(scape_bytes, opts),
        final_level=min(compensated.STEADY, opts.densities.last) if opts.compensates else opts.densities.last,
        loops=opts.compensates,
        final_count=opts.densities.final_count,
        pending_steps=functools.partial(pending_steps, opts, learning_rate),
        exchanges_over=opts.axis_name,
    )


def _take_step(opts: ScapeOptions, *arguments: Any) -> tuple[Any, Any]:
    return (compensated if opts.compensates else published).take_step(opts, *arguments)


def _make_scape_optimizer(
    opts: ScapeOptions,
    learning_rate: optax.ScalarOrSchedule,
    weight_decay: optax.ScalarOrSchedule,
    weight_decay_mask: ParamMask,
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
        # Only weight decay needs the parameters.
        theta = [] if lam is None else treedef.flatten_up_to(params)

        def update_of_leaf(i: int, kept: LeafMask, u: jax.Array, ok: jax.Array) -> jax.Array:
            """Returns -eta (u + lam theta), for the direction `u` on the `kept` entries. A step is taken if it is `ok`."""
            decay = 0.0 if lam is None else lam[i] * theta[i].astype(jnp.float32)
            change = kept.add(jnp.broadcast_to(jnp.asarray(decay, jnp.float32), leaves[i].shape), u)
            # -0.0 is the one number that leaves every parameter bit-equal when added.
            return jnp.where(ok, -eta * change, -0.0).astype(dtypes[i])

        emit = OutputSpec(update_of_leaf, update=True, dtypes=dtypes, eta=eta, lam=lam, theta=theta)
        return _take_step(opts, emit, updates, state, extra_args)

    def apply(updates, state, params, **extra_args):
        theta = jax.tree.structure(updates).flatten_up_to(params)
        eta, lam = rates(params, state)

        def new_leaf(i: int, kept: LeafMask, u: jax.Array, ok: jax.Array) -> jax.Array:
            x = theta[i].astype(jnp.float32)
            if kept.at is None:  # the same operations as in the dense optimizers, for the same bits
                change = u.reshape(x.shape) + (0.0 if lam is None else lam[i] * x)
                return jnp.where(ok, x - eta * change, x).astype(theta[i].dtype)
            decayed = x if lam is None else jnp.where(ok, x - (eta * lam[i]) * x, x)
            return kept.add(decayed, jnp.where(ok, -eta * u, -0.0)).astype(theta[i].dtype)

        emit = OutputSpec(
            new_leaf, update=False, dtypes=[x.dtype for x in theta], eta=eta, lam=lam, theta=theta
        )
        return _take_step(opts, emit, updates, state, extra_args)

    if opts.sharded:
        decays = functools.partial(decaying_leaves, weight_decay_mask)
        optimizer = sharded_parameters.make_sharded_optimizer(opts, rates, decays, _take_step)
    else:
        optimizer = Optimizer(functools.partial(init, opts), update).with_fields(apply=apply)
    return _wrap_with_metadata(optimizer, opts, learning_rate)


def scape(
    learning_rate: optax.ScalarOrSchedule,
    density: float | None = None,
    *,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    clip_order: ClipOrder = "before",
    bias_correction: BiasCorrection = "both",
    axis_name: AxisName = None,
    block_size: int | Literal["leaf"] | None = None,
    codec: Codec = "auto",
    payload_dtype: DTypeLike | None = None,
    dense: Callable[[str], bool] | None = None,
    density_warmup_steps: int | None = None,
    rule: Rule = "compensated",
    score: Score | None = None,
    skip_nonfinite: bool | Literal["kept"] = True,
    skip_spike: float | None = None,
    implementation: Implementation = None,
    sharded: Any = False,
) -> Optimizer:
    r"""Builds SCAPE, an AdamS with decoupled weight decay that exchanges only a fraction `density` of the entries.

    It takes dense AdamS's settings. With e the residual (error feedback) and n the workers, the entries that are sent get

    .. math::
      \hat g = \mathrm{mean}_n\,(\mathrm{clip}(g^n) + e^n/(1-b_1))

      m_t = b_1 m_{t-1} + (1-b_1)\hat g, \quad v_t = b_2 m_{t-1}^2 + (1-b_2)(\hat g/s)^2

      \theta \leftarrow \theta - \eta\,(m_t/(\sqrt{v_t}+\epsilon) + \lambda\theta)

    where s lengthens the step of an entry that has waited, the more the better the workers agree on it. On the others only
    the decay acts. Step 1 exchanges everything. `make_train_step` computes each worker's gradient where its residual is
    about to take the parameters, and so does `value_and_grad` if you give it `look_ahead`.

    An entry that is sent costs one byte each way, two bits for the agreement and log2(1/density) bits for its position;
    `scape_jax.wire_bytes` gives the exact counts. The state has 5 bytes per parameter.

    Args:
      learning_rate: number or optax schedule of the step count; the first update uses schedule(0).
      density: fraction d of the entries exchanged, in (0, 1]; 0.1 by default. One entry is sent from each window of
        round(1/d) consecutive ones, so a density above 2/3 is dense AdamS.
      b1: decay of the first moment, in [0, 1).
      b2: weight of the old moment in the rebuilt second one, in [0, 1).
      eps: added to the denominator.
      weight_decay: decoupled, applied to all entries in every step.
      weight_decay_mask: as in optax.adamw, a tree or a function of the parameters.
      clip_norm: the limit that you would give the averaged gradient's global norm. Each of W workers scales its local
        gradient down to sqrt(W) times this. None disables clipping.
      bias_correction: "both", "none" or "momentum", see `adams_rule`.
      axis_name: mesh axis (or axes) of the workers; None for one worker.
      block_size: a multiple of 32, 4096 by default. Leaves smaller than this are dense. The published rule keeps
        max(1, round(d*B)) entries in every row of B, and with "leaf" takes a top-k over each owner's shard of a leaf, as the
        paper does.
      payload_dtype: type of the exchanged values, int8, bfloat16 or float32. The default is int8, and float32 for the
        published rule, which has no int8.
      dense: returns True for the path of each leaf to be sent densely, as scalars, vectors, norm scales and biases are.
      density_warmup_steps: steps in which the density falls geometrically from 1/4 to d. The default is 800, and they should
        not end before the learning rate's warm-up. The published rule has none by default, starts at 1, and rounds the
        density up to a few levels.
      rule: "compensated" is ours, and written above. "paper" is the published Algorithm 1, which clips the mean with its
        residuals, has s = 1, and selects a top-k in rows (docs/algorithms.md). It needs 4 bytes of state per parameter.
      score: (moment, tau) -> the scores by which each window's entry is selected, the largest first; tau * abs(moment) by
        default. Both have a row for each window: a worker's float32 first moment with its residual, and as uint8 the steps
        since an entry was sent. It is not for the published rule.
      skip_nonfinite: a non-finite gradient on any worker makes all workers skip the step, bit for bit. False takes the step:
        such entries count as zero, and the norm in the stats is NaN. With False the published rule passes on those that it
        sends, and with "kept" it checks only these, which saves a read of the gradients.
      skip_spike: skip a step if the mean loss exceeds its mean over about 20 steps by more than this many nats. A
        lasting rise is accepted in the end. update() needs the `value` for that, as make_train_step gives it. None
        disables this.
      sharded: True, or the type jnp.bfloat16 (the same) or jnp.float32, shards float32 master weights over the workers, and
        with the published rule the first moments too. The step takes and returns a working copy in this type (Algorithm 2).
        Use it through make_train_step, by itself or last in a chain; `step.weights` gathers the exact parameters.
      clip_order: for the published rule. "before" clips what enters both m and v; "paper" clips only what enters v, as the
        paper's listing does, which makes the step larger whenever clipping acts.
      codec: how the published rule encodes masks: "bitmap", "index", or "auto" for the cheaper one.
      implementation: for the published rule. None takes kernels on GPUs where they fit (block_size a power of two up to
        8192, not sharded) and plain JAX elsewhere; "xla" is plain JAX everywhere; "triton", or "pallas" on an H100 or
        GH200, is that kind of kernel or NotImplementedError. XLA cannot partition kernels by itself, so with several
        devices give axis_name.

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


def _variant(settings: Mapping[str, Any]) -> Method:
    """Returns the record for a rule. `sharded` adds master weights, and with the published rule also moments."""
    if settings["rule"] == "compensated":
        return dataclasses.replace(SCAPE, sharded_bytes=4) if settings["sharded"] else SCAPE
    paper = dataclasses.replace(
        SCAPE, state_bytes=4.25, replicated_bytes=0.25, point_bytes=0, scratch_bytes=None
    )
    return dataclasses.replace(paper, sharded_bytes=8, scratch_bytes=3) if settings["sharded"] else paper


SCAPE = Method(
    summary="SCAPE",
    build=scape,
    settings=tuple(field.name for field in dataclasses.fields(ScapeOptions)),
    sent_bytes=bytes_for_options,
    state_bytes=5.25,
    replicated_bytes=1.25,  # the ages, and two packed masks
    point_bytes=4,
    scratch_bytes=2,
    update_bytes=27.6,
    density=DENSITY,
    has_rows=True,
    returns_zeros=False,
    variant=_variant,
)
