"""The boxes in which Flax keeps an array with the names of its sharding: nnx.Variable and linen.Partitioned.

An optimizer's state copies the boxes of the parameters, and trainers shard it by their names. Ours has arrays of other
shapes, and a residual that is taken for the same on all workers would be gathered in every step.
"""

from typing import Any

import jax
from jax.sharding import NamedSharding

from pallas_kernels.workers._mesh.replica import axes_in
from pallas_kernels.workers._models.form import is_box, is_variable, nnx


def annotation(x: Any) -> Any:
    """The names of the sharding, if `x` is a box that has them; else None."""
    found = x.get_metadata().get("out_sharding") if is_variable(x) else x.names if is_box(x) else None
    return found.spec if isinstance(found, NamedSharding) else found


def unboxed(tree: Any) -> Any:
    return jax.tree.map(lambda x: next(iter(jax.tree.leaves(x)), None), tree, is_leaf=is_box)


def annotated(state: Any, specs: Any, params: Any) -> Any:
    """The state with each sharded array in a box that names its spec, if the parameters have boxes."""
    model = next(filter(is_box, jax.tree.leaves(params, is_leaf=is_box)), None)
    if model is None:
        return state
    waiting = iter(jax.tree.leaves(specs))

    def annotate(x: Any) -> Any:
        value = unboxed(x)
        if value is None:  # such as the mask of a dense leaf; nnx.eval_shape fails on an empty box
            return None
        spec = next(waiting)
        if annotation(x) is None and not axes_in(spec):
            return x
        if is_variable(model):
            kind = type(x) if is_box(x) else nnx().Variable
            # A PartitionSpec, since trainers read a tuple as logical names.
            # It lies there already, and Flax could not move it without a mesh in the context.
            return kind(value, out_sharding=spec, eager_sharding=False)
        return model.replace(value=value, names=tuple(spec))

    return jax.tree.map(annotate, state, is_leaf=is_box)
