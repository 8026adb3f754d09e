"""Parts of swarm.py, and of chaos.py for a swarm."""
