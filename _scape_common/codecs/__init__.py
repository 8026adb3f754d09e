"""Encodes masks and values in few bits, in plain JAX."""
