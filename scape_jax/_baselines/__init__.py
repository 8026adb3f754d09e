"""Implements the baselines: dense AdamW and AdamS, top-k, DeMo, SparseLoCo and Distributed Lion."""
