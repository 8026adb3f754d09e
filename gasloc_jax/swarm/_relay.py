"""Runs a zenoh router that relays messages for a swarm in which no member can accept connections."""

import contextlib
from collections.abc import Callable, Iterator

from gasloc_jax.swarm._access import Access
from gasloc_jax.swarm._network import open_session


@contextlib.contextmanager
def relay(access: Access, listen: str) -> Iterator[Callable[[], int]]:
    """Runs a relay for the duration of the context, and yields a function that counts its connections.

    Raises:
      ValueError: the address is malformed or not protected.
      OSError: it cannot be listened on.
    """
    session = open_session(access, access.address(listen, "the address"), (), is_relay=True)
    try:
        yield lambda: len(session.info.links())
    finally:
        session.close()
