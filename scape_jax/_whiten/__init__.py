"""Whitening: each worker evens out the directions of its own gradients before a compressor sees them."""
