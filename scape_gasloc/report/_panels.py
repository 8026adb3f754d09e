"""Defines the plots of a report with their captions, and the metrics that are shown as tables."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from scape_gasloc.swarm import status


@dataclasses.dataclass(frozen=True)
class Panel:
    """Describes one plot: its curves, as (key of metrics.jsonl, label), and its caption.

    A panel `by_worker` has one key, whose values are lists with a number for each worker. If these differ, the plot is a
    picture. A run without the key `needs`, or with the key `unless`, has no such panel. `over` is the key of the horizontal
    axis, and `unit` labels the vertical one. A panel that `zooms` shows only the latest steps.
    """

    title: str
    curves: tuple[tuple[str, str], ...]
    meaning: str
    by_worker: bool = False
    needs: str = ""
    unless: str = ""
    over: str = "step"
    unit: str = ""
    zooms: bool = False
    is_logarithmic: bool = False


PANELS = (
    Panel(
        "loss (nats per token)",
        (("loss_mean", "training"), ("validation_loss", "validation")),
        "Mean training loss since the previous point, and loss on held-out text. Good: both fall. Validation that "
        "rises while training falls means overfitting.",
        unit="nats per token",
    ),
    Panel(
        "loss of the latest steps",
        (("loss_mean", "training"), ("validation_loss", "validation")),
        "The same, enlarged. Faint lines, once the loss falls slowly enough for them, are 0.01 apart.",
        unit="nats per token",
        zooms=True,
    ),
    Panel(
        "tokens per second",
        (("tokens_per_sec", "speed"),),
        "Of all workers together, without evaluations and checkpoints. Good: level, and lower only while a host is away.",
        unit="tokens per second",
    ),
    Panel(
        "loss over simulated time",
        (("loss_mean", "training"), ("validation_loss", "validation")),
        "The time that the run would take with a device for each worker and links of link.bandwidth, without compilation, "
        "evaluations and checkpoints. Good: below the curves of other methods.",
        needs="simulated_secs",
        over="simulated_secs",
        unit="nats per token",
    ),
    Panel(
        "time",
        (("secs", "seconds"),),
        "Seconds since the start, with compilation, evaluations and checkpoints. Good: a straight line.",
        unit="seconds",
    ),
    Panel(
        "share of communication",
        (("communication_share", "share"), ("communication_exposed_share", "not hidden by overlap")),
        "Measured if rounds time their exchange, and otherwise estimated from the link at the start. Good: below 0.1.",
        unit="fraction of the time",
    ),
    Panel(
        "memory in use",
        (("memory_bytes", "memory"),),
        "Most bytes that a device has held so far; on CPUs the process. Good: level after the first steps.",
        unit="bytes",
    ),
    Panel(
        "share of the peak operations",
        (("flops_utilisation", "utilisation"),),
        "The model's own operations, without what is computed again, over the devices' peak. Good: 0.3 or more on GPUs.",
        unit="fraction of the peak",
    ),
    Panel(
        "loss of single workers",
        (
            ("loss_worker_min", "training, lowest"),
            ("loss_worker_max", "training, highest"),
            ("validation_loss_worker_min", "validation, lowest"),
            ("validation_loss_worker_max", "validation, highest"),
            ("validation_loss", "validation of the mean"),
        ),
        "How much the workers differ. Good: a narrow band, and the mean of their parameters below all of them.",
        needs="loss_worker_min",
        unit="nats per token",
    ),
    Panel(
        "consensus distance",
        (("consensus_distance", "distance"),),
        "Root mean square distance of the workers' parameters from their mean. Good: level or falling. If it grows, they "
        "exchange too rarely for the outer learning rate and momentum.",
        unit="root mean square per parameter",
    ),
    Panel(
        "local steps of each worker",
        (("local_steps", "steps"),),
        "Steps between two exchanges. With outer.adapt a slower worker takes fewer. Good: the number settles.",
        by_worker=True,
        unit="steps",
    ),
    Panel(
        "seconds of each worker's local steps",
        (("local_secs", "seconds"),),
        "Time from one exchange to the next. Good: the same for all at a step, since they then reach the exchange "
        "together. Workers of one process share a clock.",
        by_worker=True,
        unit="seconds",
    ),
    Panel(
        "seconds of each worker's exchange",
        (("exchange_secs", "seconds"),),
        "Time in the exchange, including the wait for the other workers. Good: far below the time of the local steps. If "
        "a worker waits long, slower ones should take fewer steps.",
        by_worker=True,
        unit="seconds",
    ),
    Panel(
        "members",
        (("swarm_size", "members"),),
        "The runs that trained together, this one included.",
        unit="members",
    ),
    Panel(
        "proposals of peers",
        tuple((f"proposals_{x}", x.replace("_", " ")) for x in ("on_time", "late", "missed", "limited")),
        "Sums so far. Good: few are missed. If most are late or missed, rounds are too short for the link: send int4, or "
        "take more local steps. Limited ones come from a member whose rounds go far beyond this one's.",
        unit="proposals",
    ),
    Panel(
        "bytes sent per worker",
        (("bytes_sent_total", "sent"), ("dense_bytes_total", "dense all-reduce")),
        "What a worker has sent so far, and what a dense exchange would have sent. Good: far below it.",
        unit="bytes",
        is_logarithmic=True,
    ),
    Panel(
        "density of the mask",
        (("density", "density"),),
        "Fraction of the entries sent in a step. Falls during the warm-up to a little above optimizer.density, "
        "since some leaves are sent uncompressed.",
        unit="fraction of the entries",
    ),
    Panel(
        "overlap of adjacent masks",
        (("mask_overlap", "overlap"),),
        "Part of a mask that was also in the previous one. Good: between 1, where the same entries are sent every time, "
        "and the density, where the choice is random.",
        unit="fraction of the mask",
    ),
    Panel(
        "norms",
        (("residual_norm", "residual"), ("kept_norm", "kept part"), ("grad_norm", "averaged gradient")),
        "The residual is what waits to be sent. Good: a level line. If it keeps growing, too little is sent.",
        needs="residual_norm",
        unit="Euclidean norm",
        is_logarithmic=True,
    ),
    Panel(
        "norm of the gradient",
        (("grad_norm", "gradient"),),
        "Before clipping; in rounds the mean over steps and workers. Good: level or falling. Jumps mean that the "
        "learning rate is too high, or that the data change.",
        unless="residual_norm",
        unit="Euclidean norm",
    ),
    Panel(
        "learning rate",
        (("lr", "learning rate"),),
        "What each step applied. Good: the schedule as you set it. It stands still in a skipped step.",
        unit="factor of the update",
    ),
)


class Listing(NamedTuple):
    """Says how to show a metric whose value is a list of records, each with a "name"."""

    key: str
    title: str
    headings: Sequence[str]
    cells: Callable[[Any], Sequence[str]]  # of one record, in the report
    table: Callable[[Any], Any]  # of all, in a terminal
    in_a_line: Callable[[Any], str]  # of all, in a log


LISTINGS = (Listing("swarm", "Swarm", status.HEADINGS, status.cells, status.table, status.in_a_line),)
