"""Implements SCAPE. `optimizer.py` has the equations, and `step.py` selects one of the backends, `backend_*.py`."""
