"""Implements `onebit`, whose equations are in `optimizer.py`."""
