"""Holds the private code that `scape_jax`, `gasloc_jax` and the kernels share. Importing it does not import JAX."""
