"""Implements rounds of local steps followed by an outer step. `worker_round.py` has the algorithm."""
