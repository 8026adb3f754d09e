"""Implements whitening, with which each worker preconditions its local gradients before they are compressed."""
