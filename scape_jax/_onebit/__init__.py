"""Implements `onebit`, whose equations are in `optimizer.py`."""

from _scape_common.legacy import legacy_getattr

__getattr__ = legacy_getattr(__name__)
