"""Provides the models, trainer and commands for training language models over slow networks.

The trainer uses `compress` (`--optimizer.bits 2`) and SCAPE from `scape_jax`, and GASLoC from `gasloc_jax`. Those two
libraries also work in your own program. docs/architecture.md says what each folder holds.
"""

__version__ = "0.7.0"
