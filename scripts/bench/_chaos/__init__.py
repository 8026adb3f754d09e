"""The parts of chaos.py: a group of processes, two machines, and a swarm under faults."""
