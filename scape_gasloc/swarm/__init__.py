"""Lets a run train as a member of a swarm (docs/swarm.md)."""
