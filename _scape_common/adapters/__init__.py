"""Adapts users' models and loss functions, whether Flax, Equinox or plain pytrees, to the steps of both libraries."""
