"""Implements SCAPE. `optimizer.py` has the equations, and `step.py` selects one of the backends, `backend_*.py`."""

from _scape_common.legacy import legacy_getattr

__getattr__ = legacy_getattr(__name__)
