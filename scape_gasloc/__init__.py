"""Trains language models with little communication between workers: models, trainer and commands.

docs/architecture.md says what each folder holds. `scape_jax` and `gasloc_jax` are the optimizers, for a program of your own.
"""

__version__ = "0.2.0"
