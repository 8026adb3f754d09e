"""Implements `make_train_step`, the ready-made data-parallel training step."""
