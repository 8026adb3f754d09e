"""Names the types that several packages share. JAX has no static type for pytrees, so those aliases only document."""

from typing import Any, TypeAlias

PyTree: TypeAlias = Any
PyTreeDef: TypeAlias = Any  # jaxlib's class, whose methods type checkers cannot see
Params: TypeAlias = Any  # a pytree of trainable arrays, or of their ShapeDtypeStructs
Grads: TypeAlias = Any  # a pytree like the parameters
OptState: TypeAlias = Any  # an optax state of any nesting
Model: TypeAlias = Any  # an nnx.Module, an Equinox module, or a pytree of parameters and other state
Batch: TypeAlias = Any  # a pytree of arrays with a batch axis
Specs: TypeAlias = Any  # a pytree of PartitionSpecs, or a prefix of one
Shaped: TypeAlias = Any  # anything with a shape and a dtype: an array, a tracer or a ShapeDtypeStruct
Scalar: TypeAlias = Any  # a Python number, or the 0-d array that optax.inject_hyperparams passes in its place
Device: TypeAlias = Any  # a jax.Device
LeafMask: TypeAlias = (
    Any  # a pytree of bools like the parameters, a function that returns one, or None for all
)
Filter: TypeAlias = Any  # selects what is trained: an nnx filter, a key of a dict, or None for the default
