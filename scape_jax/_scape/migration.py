"""Restores the SCAPE states of options that version 0.6 had, and converts them to the compensated rule's.

Today's buffer h holds the moment where the last step sent an entry, and else the residual. Ages count steps since then.
"""

import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.checks import check_one_of
from _scape_common.mesh.replica import axes_in
from _scape_common.typing import OptState
from scape_jax._core.exchange import StepStats
from scape_jax._scape.state import (
    CompensatedMasterState,
    CompensatedState,
    ScaleByScapeState,
    ShardedScapeState,
)

StoredRule = Literal["compensated", "paper", "replay", "replay_adam"]


class ShardedCompensatedState(NamedTuple):
    """Holds what the compensated rule stored with `sharded`, when its moments and ages were sharded too."""

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    h: Any
    mask: Any
    next_mask: Any
    moment: Any
    master: Any
    age: Any
    second: Any
    scale: jax.Array
    stats: StepStats
    rotation: jax.Array


def migrate_state(opt_state: OptState, load: Callable[[Any], Any], stored_rule: StoredRule) -> Any:
    """Loads a state of a replay rule, of `staleness_power`, or of the compensated rule with `sharded`, as today's.

    It keeps the step, the residuals, the first moments, the ages and the master weights.

    Args:
      opt_state: a new state of `scape`, nested in any way, or its ShapeDtypeStructs. It has the stored number of workers,
        sharding and `sharded`.
      load: template -> the stored state, such as `lambda template: checkpointer.restore(path, template)`.
      stored_rule: the `rule` with which the state was stored. "paper" stands for one with `staleness_power`.
    """
    check_one_of("stored_rule", stored_rule, get_args(StoredRule))
    return from_stored_layout(load(to_stored_layout(opt_state, stored_rule)), opt_state)


def _is_compensated(node: Any) -> bool:
    return isinstance(node, CompensatedState | CompensatedMasterState)


def to_stored_layout(opt_state: OptState, rule: StoredRule) -> Any:
    """Returns the template into which a stored state restores, with ShapeDtypeStructs for the arrays that are gone."""
    convert = lambda x: _template(x, rule) if _is_compensated(x) else x  # noqa: E731
    return jax.tree.map(convert, opt_state, is_leaf=_is_compensated)


def from_stored_layout(stored: OptState, opt_state: OptState) -> Any:
    """Converts a state that was restored into the template of `to_stored_layout(opt_state, ...)`."""
    convert = lambda new, old: _convert(old, new) if _is_compensated(new) else old  # noqa: E731
    return jax.tree.map(convert, opt_state, stored, is_leaf=_is_compensated)


def _template(new: Any, rule: StoredRule) -> Any:
    """Returns one SCAPE state in the layout that `rule` had, in which owners held the moments and ages of their rows."""
    fields, has_masters = new._asdict(), isinstance(new, CompensatedMasterState)
    if rule == "compensated" and not has_masters:
        return new
    if rule == "paper" and not has_masters:
        return ScaleByScapeState(*new[:-1])  # without `rotation`

    def shards(dtype: Any, entries_per_element: int = 1) -> Any:
        """Returns the structs of an array for each sparse leaf, of which every worker has the rows that it owns."""
        # A word of a mask stands for 32 entries.
        like, entries_in_like = (new.master, 1) if has_masters else (new.next_mask, 32)

        def struct(x: Any) -> jax.ShapeDtypeStruct:
            length = x.shape[-1] * entries_in_like // entries_per_element
            return jax.ShapeDtypeStruct((*x.shape[:-1], length), dtype, sharding=x.sharding)

        return jax.tree.map(struct, like)

    fields |= {
        "next_mask": shards(jnp.uint32, entries_per_element=32),
        "moment": shards(jnp.float32),
        "age": shards(jnp.uint8),
        "second": None,
    }
    if not has_masters:
        scale = jax.ShapeDtypeStruct(new.count.shape, jnp.float32, sharding=new.count.sharding)
        fields |= {"master": jax.tree.map(lambda _: None, new.h), "scale": scale}
    if rule == "replay_adam":
        fields["second"] = jax.tree.map(lambda h, x: h if x is None else x, new.h, fields["moment"])
    state_type: Any = ShardedCompensatedState if rule == "compensated" else ShardedScapeState
    return state_type(*(fields[name] for name in state_type._fields))


def _convert(old: Any, new: Any) -> Any:
    """Returns one stored state as the type of `new`, with its moments in `h` and its ages replicated."""
    fields = old._asdict() | {"rotation": jnp.zeros_like(old.count)}
    if "moment" in fields:
        lead = new.count.ndim  # the axes before a worker's, as in the state of a round

        def add_moment(h: jax.Array, moment: jax.Array | None, like: Any) -> jax.Array:
            # The residual is 0 where the moment is m_t, and elsewhere the moment is a part of it.
            return h if moment is None else h + jnp.expand_dims(_unshard(moment, like, lead), lead)

        fields["h"] = jax.tree.map(add_moment, old.h, old.moment, new.age)
        fields["age"] = jax.tree.map(lambda age, like: _unshard(age, like, lead), old.age, new.age)
    converted = type(new)(*(fields[name] for name in new._fields))
    return jax.device_put(converted, jax.tree.map(lambda x: x.sharding, new))


def _unshard(shards: Any, like: Any, lead: int) -> jax.Array:
    """Joins the workers' flat shards to an array that is shaped and sharded like `like`."""
    sharding = like.sharding
    local_shape = like.shape if sharding is None else sharding.shard_shape(like.shape)

    def join(x: jax.Array) -> jax.Array:
        return x.reshape(*x.shape[:lead], -1)[..., : math.prod(local_shape[lead:])].reshape(local_shape)

    if not isinstance(sharding, NamedSharding):
        return join(jnp.asarray(shards))
    # A worker's devices each have flat shards of their own part of the parameter, side by side.
    entries = (*sharding.spec, *[None] * lead)
    inner_axes = axes_in(PartitionSpec(*entries[lead:])) or None
    spec = PartitionSpec(*entries[:lead], None, inner_axes)
    mapped = jax.shard_map(join, mesh=sharding.mesh, in_specs=spec, out_specs=sharding.spec)
    return jax.jit(mapped)(jax.device_put(shards, NamedSharding(sharding.mesh, spec)))
