"""Implements `value_and_grad`, which computes per-worker gradients, and its analysis of the loss function's jaxpr."""
