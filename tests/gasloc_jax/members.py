"""Members of a swarm in one process, each with a connection of its own over loopback."""

import concurrent.futures
import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax.swarm._access import free_address
from gasloc_jax.swarm._network import wait_until
from tests.gasloc_jax.side_by_side import loss_fn, make_batches, make_params, on_host

STEP = gj.make_local_step(loss_fn, optax.sgd(0.1))
H = 3
LONG_SECS = 60.0  # a wait that only a fault lets pass


def until(is_so: Callable[[], Any]) -> None:
    assert wait_until(lambda: bool(is_so()), LONG_SECS)


def at_once(*functions: Callable[[], Any]) -> list[Any]:
    with concurrent.futures.ThreadPoolExecutor(len(functions)) as pool:
        return [future.result() for future in [pool.submit(f) for f in functions]]


def batches_of(slot: int, round: int, workers: int = 1) -> Any:
    """What worker `slot` of an ordinary round of up to 8 would read."""
    return jax.tree.map(lambda x: x[slot * workers : (slot + 1) * workers], make_batches(8, H, seed=round))


class Member:
    """A member that takes rounds when it is told to."""

    def __init__(
        self, address: str, outer: Any = None, options: Any = None, step: Any = STEP, **settings: Any
    ):
        self.notes: list[str] = []
        self.swarm = gj.Swarm(address, **{"adapt": False, "note": self.notes.append} | settings)
        self.round = gj.make_round(step, outer or gj.gasloc(), self.swarm, **(options or {}))
        self.state: Any = None

    def start(self, params: Any = None) -> Member:
        self.state = self.round.init(make_params() if params is None else params)
        return self

    @property
    def batches(self) -> Any:
        return batches_of(self.swarm.slot, self.swarm.round, self.round.num_workers)

    @property
    def params(self) -> Any:
        return on_host(self.round.mean_params(self.state))

    def train(self, rounds: int = 1) -> None:
        for _ in range(rounds):
            self.state, self.metrics = self.round(self.state, self.batches, H)

    def step(self) -> None:
        self.state, self.metrics = self.round.local(self.state, self.batches, H)

    def exchange(self) -> None:
        self.state = self.round.exchange(self.state)

    def finish(self, rounds: int = 0) -> None:
        """Trains until round `rounds`, if it is not there yet, and takes the last mean."""
        self.train(rounds - self.swarm.round)
        self.state = self.round.finish(self.state)

    def sees(self, *others: Member) -> None:
        """Waits until it has heard how these stand now, and of nobody else."""
        gist = lambda x: (x.id, x.slot, x.round, x.phase, x.origin)  # noqa: E731
        wanted = sorted(gist(x.swarm.status) for x in (self, *others))
        until(lambda: sorted(map(gist, self.swarm.members())) == wanted)

    def has_received(self) -> None:
        """Waits for all that it has asked for."""
        until(lambda: all(x.request.done.is_set() for x in self.round._member._arrivals._expected))

    def is_asked(self, kind: str) -> None:
        until(lambda: self.swarm._presence.server.is_asked_for(kind))


@pytest.fixture
def address() -> str:
    return str(free_address())


@pytest.fixture
def member(address: str) -> Iterator[Callable[..., Member]]:
    """Makes members of one swarm, and closes them."""
    with contextlib.ExitStack() as stack:

        @functools.wraps(Member)
        def make(*args: Any, join: Any = address, **settings: Any) -> Member:
            made = Member(join, *args, **settings)
            stack.enter_context(made.swarm)
            return made

        yield make
