"""SCAPE. Begin at `optimizer.py`; `step.py` chooses among the four forms of a step, `form_*.py`."""
