"""Integrates the methods with optax, so that they run in a user-defined step, and diagnoses mistakes in that step."""
