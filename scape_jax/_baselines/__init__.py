"""Implements the baselines: dense AdamW and AdamS, top-k, DeMo, SparseLoCo and Distributed Lion."""

from _scape_common.legacy import legacy_getattr

__getattr__ = legacy_getattr(__name__)
