"""A relay: zenoh's router on a machine that all members can reach, for a swarm in which none of them can listen."""

import contextlib
from collections.abc import Callable, Iterator

from gasloc_jax.swarm._access import Access
from gasloc_jax.swarm._network import open_session


@contextlib.contextmanager
def relay(access: Access, listen: str) -> Iterator[Callable[[], int]]:
    """Passes messages on meanwhile. Yields a function that counts the connections.

    Raises:
      ValueError: the address is malformed or not protected.
      OSError: it cannot be listened on.
    """
    session = open_session(access, access.address(listen, "the address"), (), is_relay=True)
    try:
        yield lambda: len(session.info.links())
    finally:
        session.close()
