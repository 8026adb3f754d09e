"""Implements `with_gossip`, which turns calls of a user-defined step into rounds. Start at `wrapper.py`."""
