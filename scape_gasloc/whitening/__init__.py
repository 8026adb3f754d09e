"""Holds what the trainer knows about whitened methods."""
