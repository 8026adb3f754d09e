"""Trains language models with little communication between workers: models, trainer and commands.

The README's layout says what each folder holds; one imports only those below it there. `scape_jax` and `gasloc_jax` are the
optimizers, for a program of your own.
"""

__version__ = "0.2.0"
