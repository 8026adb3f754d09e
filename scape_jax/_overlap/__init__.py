"""Overlaps the exchange of one step's gradients with the next step's forward and backward pass."""
