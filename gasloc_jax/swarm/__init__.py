"""Implements the swarm, GASLoC between independent runs that join and leave during training (docs/swarm.md).

_access, _network, _transfers and _server send statuses and data by zenoh, and _membership joins and leaves. _roster and
_arrivals choose the peers and their deadlines, _outliers and _health detect faulty members, and _member drives a round. None
of them uses JAX: _codec, _leader and _round connect them to the two halves of an ordinary round.
"""

from gasloc_jax.swarm._access import Access, parse_address
from gasloc_jax.swarm._relay import relay

__all__ = ["Access", "parse_address", "relay"]
