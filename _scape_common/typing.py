"""Names the types that several packages share. JAX has no static type for pytrees, so those aliases only document."""

from typing import Any

type PyTree = Any
type PyTreeDef = Any  # jaxlib's class, whose methods type checkers cannot see
type Params = Any  # a pytree of trainable arrays, or of their ShapeDtypeStructs
type Grads = Any  # a pytree like the parameters
type OptState = Any  # an optax state of any nesting
type Model = Any  # an nnx.Module, an Equinox module, or a pytree of parameters and other state
type Batch = Any  # a pytree of arrays with a batch axis
type Specs = Any  # a pytree of PartitionSpecs, or a prefix of one
type Shaped = Any  # anything with a shape and a dtype: an array, a tracer or a ShapeDtypeStruct
type Scalar = Any  # a Python number, or the 0-d array that optax.inject_hyperparams passes in its place
type Device = Any  # a jax.Device
type ParamMask = Any  # a pytree of bools like the parameters, a function that returns one, or None for all
type Filter = Any  # selects what is trained: an nnx filter, a key of a dict, or None for the default
