"""Rounds: local steps on every worker, then an outer optimizer. Begin at `worker_round.py`."""
