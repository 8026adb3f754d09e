"""`onebit`. Begin at `optimizer.py`, which has the equations."""
