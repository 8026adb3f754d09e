"""`with_gossip`: a round made of the calls of a step that the user wrote. Begin at `wrapper.py`."""
