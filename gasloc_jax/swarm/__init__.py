"""The swarm: GASLoC between independent runs, which join and leave while training goes on (docs/swarm.md).

_access, _network, _transfers and _shelf carry statuses and bytes by zenoh, and _presence enters and leaves. _roster and
_arrivals decide whom to meet and how long to wait, _drift and _health whose rounds are sound, and _member follows them
through a round. None computes with JAX: _codec, _whole and _round put them between the halves of an ordinary round.
"""
