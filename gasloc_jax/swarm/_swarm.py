"""Defines `Swarm`, which holds a member's settings and exposes its status to the user."""

import dataclasses
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from _scape_common.checks import check_integer, check_number
from _scape_common.closing import Closing
from gasloc_jax.swarm._access import Access
from gasloc_jax.swarm._status import NAME, Status, is_count, is_text

_log = logging.getLogger("gasloc_jax.swarm")
_MAX_AGE = 8


@dataclasses.dataclass(frozen=True)
class Meeting:
    """Reports the outcome of the last exchange, by the names of the peers.

    Attributes:
      on_time, late: whose proposals of this round, and of earlier ones, were mixed.
      missed: whose were given up or refused.
      wait_secs: how long the member waited for them.
      limited: whose got less than their weight, since they went far beyond this member's own rounds.
    """

    on_time: tuple[str, ...] = ()
    late: tuple[str, ...] = ()
    missed: tuple[str, ...] = ()
    wait_secs: float = 0.0
    limited: tuple[str, ...] = ()


class Swarm(Closing):
    """Configures membership in a swarm of independent runs. `make_round` takes it in place of a mesh.

    Nothing is opened before the round's `init` or `join`. Close it, or use it in a `with` statement.

    Args:
      join: addresses of members, such as "192.168.1.5:7447"; one that answers is enough. The first member to name a
        single address on loopback listens there itself, so that one command serves all on a machine.
      listen: this member's own address. None: a free port on loopback; or nowhere if `join` names another machine, which
        then passes its messages on.
      password, certificates: one of them is needed beyond loopback, see docs/security.md.
      name: for people. None: the machine's, with a random ending.
      workers: what `make_round` would take as its mesh, if this member has several workers or devices.
      wait_for: members to wait for before the swarm's first round.
      max_age: rounds by which a proposal may be late, at most 8. A member that lags by more takes the others' model.
      patience: the longest wait for a peer, as a share of the time of a round's local steps.
      wait_secs: the shortest such wait. With a long one and adapt=False the swarm is GASLoC as published.
      adapt: take fewer local steps when the others would otherwise have to wait.
      round_secs: the shortest time of a round's local steps, for which a faster member sleeps.
      join_secs: how long a new member tries `join`.
      slot: the `slot` to have if it is free.
      pretrained: this member's first parameters are a trained model. A swarm that has not begun takes it for its own.
      terms: further things that all members must have in common, by name. Model, frozen weights, payload and graphs are
        compared anyway.
      about: plain JSON for `Onlooker.about`.
      tokens_per_step: of this member, for its status and its proposals.
      note: gets messages for the user. None: the logger "gasloc_jax.swarm".

    Attributes:
      round: the round that comes next. It jumps when the member catches up.
      slot: a number from 0 on that no other member has, by which to choose the data.
      last: the last `Meeting`.
      lineage: plain JSON on where this member's model comes from and how much work is in it. Save it with the state and set
        it before `join`: without it a restored model counts as foreign, and wins if its round is far ahead.

    Raises:
      ValueError: a setting is outside its range, or an address is not protected.

    Example:
      >>> import jax.numpy as jnp, optax, gasloc_jax
      >>> step = gasloc_jax.make_local_step(lambda params, x: jnp.mean((x @ params["w"]) ** 2), optax.adamw(1e-2))
      >>> with gasloc_jax.Swarm() as swarm:  # others name swarm.status.addresses in their join=
      ...     run_round = gasloc_jax.make_round(step, gasloc_jax.gasloc(), swarm)
      ...     state = run_round.init({"w": jnp.ones((4, 2))})
      ...     while swarm.round < 3:
      ...         state, metrics = run_round(state, jnp.ones((1, 10, 8, 4)), 10)
      ...     model = run_round.mean_params(run_round.finish(state))
    """

    def __init__(
        self,
        join: str | Sequence[str] = (),
        listen: str | None = None,
        *,
        password: str | None = None,
        certificates: str | os.PathLike[str] | None = None,
        name: str | None = None,
        workers: Any = 1,
        wait_for: int = 1,
        max_age: int = 2,
        patience: float = 0.3,
        wait_secs: float = 0.0,
        adapt: bool = True,
        round_secs: float = 0.0,
        join_secs: float = 30.0,
        slot: int = 0,
        pretrained: bool = False,
        terms: Mapping[str, Any] | None = None,
        about: Any = None,
        tokens_per_step: int = 0,
        note: Callable[[str], Any] | None = None,
    ):
        self.access = Access(password, certificates)
        self.join = [self.access.address(x, "join") for x in ([join] if isinstance(join, str) else join)]
        self.listen = None if listen is None else self.access.address(listen, "listen")
        if any(address.is_every_interface for address in self.join):
            raise ValueError(
                f"join is {join!r}, a wildcard address that only listen accepts. Give the host name or IP address of a "
                "member's machine."
            )
        if name is not None and not (isinstance(name, str) and NAME.fullmatch(name)):
            raise ValueError(
                f"name must be 1 to 40 letters, digits, dots or dashes, got {name!r}. Use one such as ada."
            )
        check_integer("wait_for", wait_for, 1, "1 starts at once.")
        check_integer("max_age", max_age, 0, "0 mixes no late proposal.")
        check_number("max_age", max_age, f"at most {_MAX_AGE}", lambda x: x <= _MAX_AGE, "Typical: 2.")
        check_integer("slot", slot, 0, "0 takes the first free one.")
        check_integer("tokens_per_step", tokens_per_step, 0, "0 tells none.")
        times = {
            "patience": patience,
            "wait_secs": wait_secs,
            "round_secs": round_secs,
            "join_secs": join_secs,
        }
        for key, value in times.items():
            check_number(key, value, "a number from 0 to 1e6", lambda x: 0 <= x <= 1e6, "Leave it out.")
        self.workers, self.wait_for, self.max_age, self.adapt = workers, wait_for, max_age, adapt
        self.patience, self.wait_secs, self.round_secs, self.join_secs = times.values()
        self.name, self.about, self.tokens_per_step = name, about, tokens_per_step
        self.pretrained = pretrained
        self.terms = {key: str(value) for key, value in (terms or {}).items()}
        self.note = note or _log.info
        self.round, self.slot, self.last = 0, slot, Meeting()
        self._lineage: dict[str, Any] | None = None
        self._presence: Any = None  # a `Membership`, from the round's `join` on

    @property
    def status(self) -> Status | None:
        """Returns this member's status, or None before it has joined and in all its processes but the first."""
        return None if self._presence is None else self._presence.status()

    @property
    def lineage(self) -> dict[str, Any] | None:
        me = self.status
        return self._lineage if me is None else {"origin": me.origin, "work": me.work}

    @lineage.setter
    def lineage(self, saved: Mapping[str, Any] | None) -> None:
        if saved is not None and not (is_text(saved.get("origin")) and is_count(saved.get("work"))):
            raise ValueError(
                f"lineage {saved!r} is not valid. Pass the value that the swarm had when the state was saved, or None if "
                "it is unknown."
            )
        self._lineage = None if saved is None else dict(saved)

    def members(self) -> list[Status]:
        """Returns the statuses of this member and of those that train with it, ordered by slot."""
        found = (
            [] if self._presence is None else [self._presence.status(), *self._presence.compatible_peers()]
        )
        return sorted(found, key=lambda x: (x.slot, x.seniority))

    def close(self) -> None:
        """Leaves the swarm, once the peers have this member's last proposal."""
        self._lineage, presence, self._presence = self.lineage, self._presence, None
        if presence is not None:
            presence.close()
