"""Lets a run train as a member of a swarm (docs/swarm.md). The rest of the trainer only asks whether a run `_is_member`."""
