"""Implements the outer optimizers, which are GASLoC and its baselines."""
