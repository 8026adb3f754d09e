"""Implements the published rule. `step.py` selects one of the backends, `backend_*.py`."""
