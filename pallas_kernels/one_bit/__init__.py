"""Implements the passes of `onebit`. `reference` has them in plain JAX, and `gpu` dispatches to their kernels."""
