"""What drives an optimizer: `make_train_step` and `value_and_grad`."""
