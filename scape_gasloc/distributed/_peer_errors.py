"""Distinguishes errors caused by a lost process from configuration and disk errors.

Where an exchange or a wait for the others fails, JAX and Orbax raise what the layer below said: a plain ValueError
("UNKNOWN: Gloo AllGather failed ..."), a RuntimeError, or a TimeoutError, which is an OSError.
"""

import re
from collections.abc import Iterator

from _scape_common.hosts.rendezvous import Missing

_EXCHANGE = re.compile(
    r"\bGloo\b|\bNCCL\b|\bnccl[A-Z]\w+|CoordinationService|\bcoordination service\b|\b[Bb]arrier\b"
    r"|\bDEADLINE_EXCEEDED\b|\bUNAVAILABLE: |\bGetKeyValue\(\)|\b[Tt]imed out (after|while waiting)\b"
)
_MAX_CHARACTERS = 300


class LostPeer(RuntimeError):
    """An exchange with the other processes, or a wait for them, failed."""


def lost_peer(error: BaseException) -> str | None:
    """Returns a one-line description if the error or one of its causes is a communication failure, or else None."""
    for cause in _exception_chain(error):
        if isinstance(cause, LostPeer | Missing):
            return str(cause)
        # An error with a number is the operating system's own, such as a network disk that does not answer.
        if isinstance(cause, ValueError | RuntimeError | TimeoutError) and not getattr(cause, "errno", None):
            for line in str(cause).splitlines():
                if _EXCHANGE.search(line):
                    return line.strip()[:_MAX_CHARACTERS]
    return None


def _exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__
