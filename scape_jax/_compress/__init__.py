"""Implements `compress`, an all-reduce by low-rank projection and quantization that works with any optimizer."""
