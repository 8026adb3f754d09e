"""Users' models and loss functions: their parts, gradients over micro-batches, and the state that workers share."""
