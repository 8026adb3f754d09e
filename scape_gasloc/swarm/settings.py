"""Defines the `swarm` settings, which make a run a member of a swarm."""

import dataclasses
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import gasloc_jax
from _scape_common.credentials import read_private
from gasloc_jax.swarm import parse_address
from scape_gasloc._fields import Settings, record_problem, require

PASSWORD_VARIABLE = "SWARM_PASSWORD"
_NUMBERS = ("wait_for", "max_age", "patience", "wait_secs", "round_secs", "join_secs")
_OUTERS = ("gasloc", "diloco", "local_sgd", "local_gossip")


@dataclasses.dataclass(frozen=True)
class SwarmConfig(Settings):
    """Trains with other runs, which join and leave at any time (docs/swarm.md). `join` or `listen` turns this on.

    The run with all its workers is one member. data.global_batch is its local batch, and run.steps counts the swarm's steps.
    A member waits if its proposal is more than max_age rounds late, or if it has no other peer. A wait of more than an hour
    counts as a hang, unless run.hang_secs is longer. Payloads in int2 and int1 are refused: they carry differences rather
    than parameters, so a member that missed one would never recover.
    """

    section: ClassVar[str] = "swarm"
    paths: ClassVar[tuple[str, ...]] = ("password_file", "certificates")

    join: str | tuple[str, ...] = ""
    """HOST:PORT of a member, or of several. On loopback the first run that names it listens there."""
    listen: str = ""
    """Where this member listens, such as 0.0.0.0:7447. The default is loopback, or nowhere if `join` is another machine."""
    name: str = ""
    """What the others call this member. The default is the machine's name with a random ending."""
    password_file: str = ""
    """File with the swarm's password. The default is the variable SWARM_PASSWORD, if it is set."""
    certificates: str = ""
    """Folder with authority.pem, certificate.pem and key.pem, in place of a password."""
    wait_for: int = 1
    """Members to wait for before the swarm's first round."""
    max_age: int = 2
    """Rounds by which a peer's parameters may be late. A member that lags by more takes the others' model."""
    patience: float = 0.3
    """Longest wait for a peer, as a share of the time of a round's local steps."""
    wait_secs: float = 0.0
    """Minimum timeout for a peer's proposal, in seconds. A long one with `adapt` off gives synchronous GASLoC."""
    adapt: bool = True
    """Take fewer local steps when the others would otherwise have to wait."""
    round_secs: float = 0.0
    """Shortest time of a round's local steps; a faster member sleeps."""
    join_secs: float = 30.0
    """Seconds for which a new run tries to reach a member at `join` before it gives up."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """Returns the addresses in `join` as a tuple."""
        return tuple(filter(None, (self.join,) if isinstance(self.join, str) else self.join))

    @property
    def is_on(self) -> bool:
        return bool(self.addresses or self.listen)

    def check(self) -> None:
        """Validates everything except the secrets, since a stored run must load without them."""
        listening = (self.listen,) if self.listen else ()
        for key, texts in (("join", self.addresses), ("listen", listening)):
            for text in texts:
                try:
                    parse_address(text, f"swarm.{key}")
                except ValueError as error:
                    record_problem(str(error))
        keys = (*_NUMBERS, "name") if self.name else _NUMBERS
        self._validate_with(gasloc_jax.Swarm, *keys)

    def check_run(self, config: Any) -> None:
        """Notes the settings of the run's `Config` that members cannot follow independently."""
        run, outer, link = config.run, config.outer, config.link
        if not (self.is_on and run.well_typed and outer.well_typed and link.well_typed):
            return
        require(
            outer.name in _OUTERS,
            f"outer.name must be one of {', '.join(_OUTERS)} in a swarm, got {outer.name}. Add --outer.name gasloc, or "
            "start from --config gasloc-demo.",
        )
        require(
            outer.payload_dtype not in ("int2", "int1"),
            f"outer.payload_dtype {outer.payload_dtype} does not work in a swarm: a member that missed such an update "
            "would never catch up. Use int4, with outer.fragments for still fewer bytes per round.",
        )
        for name, value, instead in (
            ("outer.delay", outer.delay, "late proposals overlap the next steps"),
            ("outer.adapt", outer.adapt, "swarm.adapt chooses the steps"),
            ("run.rollbacks", run.rollbacks, "a member that resumes takes the others' model"),
        ):
            require(not value, f"{name} does not work in a swarm, where {instead}. Leave it out.")
        require(not run.tokens, "run.tokens must be left out in a swarm, whose members agree on --run.steps.")
        require(
            not link.rates, "link.bandwidth simulates a link, but a swarm's links are real. Leave it out."
        )

    def unused(self, config: Any) -> Iterator[tuple[str, str]]:
        if not self.is_on:
            yield "swarm", "without swarm.join or swarm.listen"
        elif config.outer.payload_dtype == "int4" and config.mesh.worker == 1:
            yield "outer.random_signs", "in gossip, where no rotation takes that setting"

    def outward_keys(self) -> tuple[str, ...]:
        keys = ("join", "listen", "password_file", "certificates") if self.is_on else ()
        return tuple(f"swarm.{key}" for key in keys)

    def _models_held(self, payload_dtype: str) -> int:
        """Returns how many float32 models a member's first device holds, however they are sharded.

        They are its proposal, a peer's, and their pull. Narrow messages are smaller, but come with the mean that they are
        made from. In int4, a peer that is one round late costs a fourth.
        """
        if not self.is_on:
            return 0
        return 4 if payload_dtype == "int4" else 3

    def arguments(self) -> dict[str, Any]:
        """Returns the keyword arguments of `gasloc_jax.Swarm`, including the password."""
        texts = {key: getattr(self, key) or None for key in ("listen", "name", "certificates")}
        same = {key: getattr(self, key) for key in (*_NUMBERS, "adapt")}
        return {"join": self.addresses, "password": read_password(self.password_file), **texts, **same}


def read_password(file: str | Path | None) -> str | None:
    """Reads the password from a file or else the environment, stripped of whitespace. Returns None if there is none."""
    if not file:
        return os.environ.get(PASSWORD_VARIABLE, "").strip() or None
    try:
        data = read_private(Path(file))
        # Windows' PowerShell writes UTF-16, and its editors may add a mark.
        encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
        password = data.decode(encoding).strip()
        if password:
            return password
        reason: str | None = "it is empty"
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
    raise ValueError(
        f"password_file {file} cannot be read: {reason}. Name a text file with the password, or set {PASSWORD_VARIABLE}."
    )
