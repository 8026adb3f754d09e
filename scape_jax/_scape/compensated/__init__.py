"""Implements SCAPE's default rule, "compensated", in plain JAX. `step.py` has its equations."""
