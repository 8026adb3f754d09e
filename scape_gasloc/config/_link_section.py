"""Defines the `link` settings, which describe a simulated network."""

import dataclasses
from typing import ClassVar

from scape_gasloc._fields import Settings, record_problem, require
from scape_gasloc.launch._bandwidth import parse_bandwidth, parse_latency


@dataclasses.dataclass(frozen=True)
class LinkConfig(Settings):
    """Describes the links over which the run's time is simulated. Training itself is neither changed nor delayed.

    A worker's compute time is its share of the measured time, without compilation, evaluations and checkpoints. An
    exchange among all workers is a ring that starts after the step, and only outer.delay and optimizer.overlap hide it.
    In gossip a worker waits only for its peers. Links inside an island are free, and outer.adapt ignores simulated links.
    Set the link from the first step on. After a resume, all workers start from the slowest one's clock.
    """

    section: ClassVar[str] = "link"

    bandwidth: str | tuple[str, ...] = ""
    """Bandwidth of each worker's link, such as 100mbit, or one for each worker. Without it nothing is simulated."""
    latency: str = "0s"
    """Time that a message travels, such as 20ms."""
    step_secs: float = 0.0
    """Seconds of one worker's step on a dedicated device. 0 measures them in the run."""

    @property
    def rates(self) -> tuple[str, ...]:
        if isinstance(self.bandwidth, str):
            return (self.bandwidth,) if self.bandwidth else ()
        return self.bandwidth

    @property
    def bits_per_sec(self) -> float | tuple[float, ...]:
        rates = tuple(map(parse_bandwidth, self.rates))
        return rates[0] if len(rates) == 1 else rates

    @property
    def latency_secs(self) -> float:
        return parse_latency(self.latency)

    def check(self) -> None:
        for name, parsing_property in (("bandwidth", "bits_per_sec"), ("latency", "latency_secs")):
            try:
                getattr(self, parsing_property)
            except ValueError as error:
                record_problem(f"link.{name}: {error}")
        self._require_min(0, step_secs="0 measures them.")
        require(
            bool(self.rates) or (self.latency, self.step_secs) == ("0s", 0),
            "link.latency and link.step_secs need a link.bandwidth. Set one such as 100mbit.",
        )
