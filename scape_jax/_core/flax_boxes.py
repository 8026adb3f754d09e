"""Reads and writes Flax's sharding metadata, which nnx.Variable and linen.Partitioned attach to arrays.

An optimizer's state inherits the parameters' boxes, and trainers shard it by their axis names. Our state has arrays of other
shapes, and a residual that is mistaken for replicated would be gathered in every step.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import NamedSharding

from _scape_common.adapters.flatten import is_box, is_nnx_variable, nnx
from _scape_common.mesh.replica import axes_in
from _scape_common.typing import OptState, Params, PyTree, Specs

# Linen's collection for the state of fp8 layers, whose new value `TrainState` takes from its gradient.
OVERWRITTEN = "_overwrite_with_gradient"


def sharding_annotation(x: Any) -> Any:
    """Returns the axis names of a Flax box's sharding, or None if `x` has none."""
    found = x.get_metadata().get("out_sharding") if is_nnx_variable(x) else x.names if is_box(x) else None
    return found.spec if isinstance(found, NamedSharding) else found


def unbox(tree: PyTree) -> Any:
    return jax.tree.map(lambda x: next(iter(jax.tree.leaves(x)), None), tree, is_leaf=is_box)


def annotate_state(state: OptState, specs: Callable[[], Specs], params: Params) -> Any:
    """Wraps each sharded array of the state in a Flax box with its spec from `specs`, if the parameters are boxed."""
    template = next(filter(is_box, jax.tree.leaves(params, is_leaf=is_box)), None)
    if template is None:
        return state
    remaining_specs = iter(jax.tree.leaves(specs()))

    def annotate(x: Any) -> Any:
        value = unbox(x)
        if value is None:  # such as the mask of a dense leaf; nnx.eval_shape fails on an empty box
            return None
        spec = next(remaining_specs)
        if sharding_annotation(x) is None and not axes_in(spec):
            return x
        if is_nnx_variable(template):
            box_type = type(x) if is_box(x) else nnx().Variable
            # A PartitionSpec, since trainers read a tuple as logical names.
            # It is sharded already, and Flax could not move it without a mesh in the context.
            return box_type(value, out_sharding=spec, eager_sharding=False)
        return template.replace(value=value, names=tuple(spec))

    return jax.tree.map(annotate, state, is_leaf=is_box)
