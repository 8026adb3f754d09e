"""Observes a running swarm without joining it, to list its members and fetch their mean model."""

import logging
import os
import secrets
import statistics
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from _scape_common.closing import Closing
from _scape_common.typing import Params
from gasloc_jax.swarm._access import Access
from gasloc_jax.swarm._compatibility import tree_fingerprint
from gasloc_jax.swarm._health import rejected_ids
from gasloc_jax.swarm._metadata import Metadata
from gasloc_jax.swarm._network import Network
from gasloc_jax.swarm._roster import in_sync_peers
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._transfers import Kind, MessageSpec, Request


class Onlooker(Closing):
    """Connects to a swarm to read its statuses and its model. Close it, or use it in a `with` statement.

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
            raise ValueError("join is empty. Give the address of a member, such as 127.0.0.1:7447.")
        self._network = Network(access, None, addresses, logging.getLogger("gasloc_jax.swarm").debug)
        try:
            if not self._network.wait_for_peers(join_secs):
                raise ConnectionError(self._network.explain_no_peers(join_secs))
        except BaseException:
            self.close()
            raise

    def members(self) -> list[Status]:
        """Returns the live members by slot. If their settings differ, only those with the most common ones count."""
        alive = sorted(self._network.others(), key=lambda x: x.seniority)
        terms = statistics.mode(x.terms for x in alive) if alive else None
        return sorted((x for x in alive if x.terms == terms), key=lambda x: x.slot)

    def about(self) -> Any:
        """Returns the `about` metadata of the member that is furthest ahead."""
        return self._fetch_metadata(self._healthy_members()[0]).user

    def mean_params(self, like: Params) -> tuple[Any, list[Status]]:
        """Returns the float32 mean of the members' parameters at the ends of their rounds, and those members.

        Members that are joining, refused or lag behind are left out. Each of the others sends 4 bytes a parameter.

        Args:
          like: the trained parameters of one model, or their ShapeDtypeStructs.

        Raises:
          ValueError: the swarm has another model.
          ConnectionError: no member hands its model over.
        """
        healthy = self._healthy_members()
        leaves, treedef = jax.tree.flatten(like)
        terms = self._fetch_metadata(healthy[0]).terms
        if tree_fingerprint(like) != terms.get("model"):
            raise ValueError(
                f"the swarm trains a model of {terms.get('model')}, but `like` has {tree_fingerprint(like)}. Pass "
                "parameters with the swarm's structure and shapes."
            )
        members = in_sync_peers(healthy[0], healthy, int(terms["max_age"]) + 1)
        spec = MessageSpec(tuple((tuple(x.shape), np.dtype(np.float32)) for x in leaves))
        sums, senders = [np.zeros(x.shape, np.float32) for x in leaves], []
        for request in [self._query_member(member, "params", spec) for member in members]:
            if (reply := request.after_rounds(2)) is not None:
                sums = list(map(np.add, sums, reply.arrays, strict=True))
                senders.append(request.peer)
        if not senders:
            raise ConnectionError(
                "no member handed over its model. Try again, or export a member's checkpoint."
            )
        return treedef.unflatten([x / np.float32(len(senders)) for x in sums]), senders

    def close(self) -> None:
        self._network.close()

    def _healthy_members(self) -> list[Status]:
        """Returns the members that have a valid model, the furthest ahead first."""
        members = self.members()
        healthy = [x for x in members if x.phase != "joining" and x.id not in rejected_ids(members)]
        healthy.sort(key=lambda x: -x.round)
        if not healthy:
            raise ConnectionError("no member is training. Try again once one is.")
        return healthy

    def _fetch_metadata(self, member: Status) -> Metadata:
        if (about := Metadata.read(self._query_member(member, "about", None).after_rounds(0))) is None:
            raise ConnectionError(f"{member.name} did not tell what it trains. Try again.")
        return about

    def _query_member(self, member: Status, kind: Kind, form: MessageSpec | None) -> Request:
        return Request(self._network, member, kind, 0, form, self._id, member.terms)
