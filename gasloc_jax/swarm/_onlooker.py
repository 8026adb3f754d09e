"""Looks at a running swarm without being a member: who is there, and their mean model."""

import logging
import os
import secrets
import statistics
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from gasloc_jax.swarm._about import About
from gasloc_jax.swarm._access import Access
from gasloc_jax.swarm._health import refused
from gasloc_jax.swarm._network import Network
from gasloc_jax.swarm._roster import in_step
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._terms import described
from gasloc_jax.swarm._transfers import Form, Kind, Request


class Onlooker:
    """A connection to a swarm that reads its statuses and its model, and changes nothing. Close it, or use `with`.

    Args:
      join, password, certificates: as for `Swarm`.
      join_secs: how long to try.

    Raises:
      ValueError: an address is malformed or not protected.
      ConnectionError: no member answers.

    Example:
      >>> import jax.numpy as jnp, optax, gasloc_jax
      >>> step = gasloc_jax.make_local_step(lambda params, x: jnp.mean(x @ params["w"]), optax.sgd(0.1))
      >>> with gasloc_jax.Swarm(name="ada") as swarm:
      ...     state = gasloc_jax.make_round(step, gasloc_jax.gasloc(), swarm).init({"w": jnp.ones(3)})
      ...     with gasloc_jax.Onlooker(swarm.status.addresses) as onlooker:
      ...         print([member.name for member in onlooker.members()])
      ['ada']
    """

    def __init__(
        self,
        join: str | Sequence[str],
        *,
        password: str | None = None,
        certificates: str | os.PathLike[str] | None = None,
        join_secs: float = 10.0,
    ):
        access, self._id = Access(password, certificates), secrets.token_hex(8)
        addresses = [access.address(x, "the address") for x in ([join] if isinstance(join, str) else join)]
        if not addresses:
            raise ValueError(
                "join must hold the address of a member, got none. Write one such as 127.0.0.1:7447."
            )
        self._network = Network(access, None, addresses, logging.getLogger("gasloc_jax.swarm").debug)
        try:
            if not self._network.wait_for_company(join_secs):
                raise ConnectionError(self._network.why_nobody(join_secs))
        except BaseException:
            self.close()
            raise

    def members(self) -> list[Status]:
        """Those that are alive, by their slots. Where terms differ, only those with the most common ones."""
        alive = sorted(self._network.others(), key=lambda x: x.seniority)
        terms = statistics.mode(x.terms for x in alive) if alive else None
        return sorted((x for x in alive if x.terms == terms), key=lambda x: x.slot)

    def about(self) -> Any:
        """The `about` of the member that is furthest."""
        return self._about(self._sound()[0]).user

    def mean_params(self, like: Any) -> tuple[Any, list[Status]]:
        """The mean of the members' parameters at the ends of their rounds, in float32, and who is in it.

        Members that are joining, refused or lag behind are left out. Each of the others sends 4 bytes a parameter.

        Args:
          like: the trained parameters of one model, or their ShapeDtypeStructs.

        Raises:
          ValueError: the swarm has another model.
          ConnectionError: no member hands its model over.
        """
        sound, (leaves, treedef) = self._sound(), jax.tree.flatten(like)
        terms = self._about(sound[0]).terms
        if described(like) != terms.get("model"):
            raise ValueError(
                f"like must be the swarm's model of {terms.get('model')}, got {described(like)}. Build the same."
            )
        members = in_step(sound[0], sound, int(terms["max_age"]) + 1)
        form = Form(tuple((tuple(x.shape), np.dtype(np.float32)) for x in leaves))
        sums, senders = [np.zeros(x.shape, np.float32) for x in leaves], []
        for request in [self._ask(member, "params", form) for member in members]:
            if (parcel := request.after_rounds(2)) is not None:
                sums = list(map(np.add, sums, parcel.arrays))
                senders.append(request.peer)
        if not senders:
            raise ConnectionError(
                "no member handed over its model. Try again, or export a member's checkpoint."
            )
        return treedef.unflatten([x / np.float32(len(senders)) for x in sums]), senders

    def close(self) -> None:
        self._network.close()

    def __enter__(self) -> "Onlooker":
        return self

    def __exit__(self, *unused: object) -> None:
        self.close()

    def _sound(self) -> list[Status]:
        """The members that have a model, the furthest first."""
        members = self.members()
        sound = [x for x in members if x.phase != "joining" and x.id not in refused(members)]
        sound.sort(key=lambda x: -x.round)
        if not sound:
            raise ConnectionError("no member is training. Try again once one is.")
        return sound

    def _about(self, member: Status) -> About:
        if (about := About.read(self._ask(member, "about", None).after_rounds(0))) is None:
            raise ConnectionError(f"{member.name} did not tell what it trains. Try again.")
        return about

    def _ask(self, member: Status, kind: Kind, form: Form | None) -> Request:
        return Request(self._network, member, kind, 0, form, self._id, member.terms)
