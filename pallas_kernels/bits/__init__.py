"""Packs and unpacks bit masks in plain JAX, which XLA fuses with the code around it. `mosaic.py` serves the passes."""

from pallas_kernels.bits.reference import bit_at, num_words, ones_mask, pack, popcount, unpack

__all__ = ["bit_at", "num_words", "ones_mask", "pack", "popcount", "unpack"]
