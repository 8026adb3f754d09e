"""Defines the `outer` settings: rounds of local steps, and the outer optimizer that synchronizes the islands."""

import dataclasses
from typing import ClassVar, Literal

import gasloc_jax
from scape_gasloc._fields import Settings, require

OuterName = Literal["none", "gasloc", "diloco", "local_sgd", "local_gossip", "dadam", "local_dadam", "noloco"]
_ALL_TO_ALL = ("diloco", "local_sgd")  # defined on the complete graph only
WITHOUT_STEP = ("local_sgd", "local_gossip", "dadam")  # take the mix as it is: no rate, no momentum
FEW_BITS = ("int4", "int2", "int1")
_RATE = 0.7
PUBLISHED_STEP = (0.8, 0.7)  # rate and momentum of GASLoC's paper at H = 30
_MOMENTUM = {"gasloc": 0.9, "diloco": 0.9, "noloco": 0.5}
_RATIO_OF_ONE_STEP = 2.0  # the largest rate / (1 - momentum) at H = 1; 1.3 costs little, 2.7 much


@dataclasses.dataclass(frozen=True)
class OuterConfig(Settings):
    """Configures rounds of local steps on mesh.worker islands. With none, one island communicates in every step.

    run.steps counts nominal inner steps, and a round is `local_steps` of them (the largest of a list). A run that ends
    within a round takes the remaining steps as its last round, and says so. Evaluations and checkpoints come at the first
    end of a round at or after their step.
    """

    section: ClassVar[str] = "outer"

    name: OuterName = "none"
    """The outer optimizer of training in rounds. With none there are no rounds, and the mesh.data workers exchange in every
    step."""
    topology: Literal["random_pairs", "random_ring", "ring", "exponential", "complete"] | None = None
    """Which workers average with each other in a round. The default is random_pairs, or complete for diloco and
    local_sgd."""
    local_steps: int | tuple[int, ...] = 10
    """Inner steps in a round (H), or a list with one number for each worker."""
    learning_rate: float = _RATE
    """Outer learning rate of gasloc, diloco, noloco and local_dadam. For gasloc and diloco, the command line picks it
    and the momentum unless they are given, from the rounds and the graph."""
    momentum: float | None = None
    """Outer momentum. Unless given or picked, it is 0.9 for gasloc and diloco, 0.5 for noloco and 0 for local_dadam."""
    payload_dtype: Literal["float32", "bfloat16", "int8", "int4", "int2", "int1"] = "float32"
    """Type in which values are sent. int4 suits every topology and fine-tuning. int2 and int1 need the complete topology."""
    fragments: int = 1
    """Split the model by layer into this many fragments, and exchange one of them in a round."""
    delay: int = 0
    """Apply an exchange this many steps into the next round. 0 applies it at once."""
    drift_weight: Literal["uniform", "steps"] = "uniform"
    """With steps, a worker's pseudo-gradient is weighted by the number of steps that it took."""
    adapt: bool = False
    """Choose each worker's steps from measured times: the fastest takes local_steps, the others what fits into its time."""
    fewest_steps: int = 1
    """Smallest number of inner steps that outer.adapt gives a worker."""
    measure: bool | None = None
    """Time the local steps and the exchange of every round, for local_secs and exchange_secs in the metrics. The host then
    waits for the devices twice a round. By default this is on, unless outer.delay overlaps the two."""
    leaving_drift: Literal["merge", "drop"] = "merge"
    """When a run resumes with fewer workers, merge keeps the mean of all workers' parameters, and drop keeps the parameters
    of those that stay."""
    evaluate_workers: bool = True
    """At an evaluation also measure the validation loss of every single worker."""
    peers: int = 2
    """Neighbours of a worker in a random_ring, half of them on each side."""
    payload_density: float = 1.0
    """Fraction of the parameters in a message, those that have moved most. Below 1, gasloc becomes SPICE."""
    random_signs: bool | None = None
    """Randomize the Hadamard rotation of int4, int2 and int1 on the complete topology, so that entries that move together
    are not clipped. By default it is on only for int4. Runs from version 0.3 or earlier resume without it, unless it is
    given."""
    group_size: int = 1
    """So many workers of gasloc average in two bits in every round, and these groups gossip in int4. That sends the bytes
    of int4, and ends lower with many workers."""

    @property
    def momentum_in_use(self) -> float:
        """Returns the configured momentum, or the method's default."""
        if self.momentum is None or self.name in WITHOUT_STEP:
            return _MOMENTUM.get(self.name, 0.0)
        return self.momentum

    @property
    def has_residual(self) -> bool:
        """Returns whether messages are compressed with an error-feedback residual."""
        is_lossy = self.payload_dtype != "float32" or self.payload_density < 1
        return self.group_size > 1 or (is_lossy and not self._is_modulo)

    @property
    def _averages_globally(self) -> bool:
        """Returns whether a payload below 8 bits would carry pseudo-gradients to all workers."""
        return self.name in _ALL_TO_ALL or (self.topology == "complete" and self.name != "noloco")

    @property
    def _is_modulo(self) -> bool:
        """Returns whether workers gossip by modulo quantization."""
        return self.payload_dtype == "int4" and not self._averages_globally

    @property
    def steps_per_round(self) -> int:
        """Returns H, the largest number of local steps that any worker takes in a round."""
        return self.local_steps if isinstance(self.local_steps, int) else max(self.local_steps)

    def steps_of_each(self, workers: int) -> list[int]:
        """Returns the configured number of local steps for each worker."""
        return [self.local_steps] * workers if isinstance(self.local_steps, int) else list(self.local_steps)

    @property
    def measures(self) -> bool:
        """Returns whether the local steps and the exchange of a round are timed separately."""
        return self.adapt or (self.delay == 0 if self.measure is None else self.measure)

    @property
    def _step_is_preset(self) -> bool:
        """Returns whether the outer rate and momentum are a preset's, which must not block a change of method."""
        return (self.learning_rate, self.momentum) in ((_RATE, None), PUBLISHED_STEP)

    def check(self) -> None:
        steps = self.steps_of_each(workers=1)  # `Config` compares a list's length with the mesh
        are_steps_valid = require(
            bool(steps) and min(steps) >= 1,
            f"outer.local_steps must be at least 1 for every worker, got {self.local_steps}. 4 to 30 are usual.",
        )
        if are_steps_valid:
            self._check_steps(steps)
        self._validate_with(gasloc_jax.diloco, "learning_rate", "momentum")
        if self.name in WITHOUT_STEP:
            require(
                self._step_is_preset,
                f"outer.learning_rate and outer.momentum do not apply to {self.name}, which has no outer step. Leave them "
                "out, or use gasloc or diloco.",
            )
        if self.name in _ALL_TO_ALL:
            require(
                self.topology in (None, "complete"),
                f"outer.topology must be complete for {self.name}, got {self.topology}. Give --outer.topology complete, "
                "or use gasloc or local_gossip.",
            )
        self._validate_with(gasloc_jax.random_ring, "peers")
        self._validate_with(gasloc_jax.gasloc, "payload_density")
        require(
            self.peers == 2 or self.topology == "random_ring",
            f"outer.peers {self.peers} needs --outer.topology random_ring. Give that, or leave outer.peers out.",
        )
        require(
            self.payload_density == 1 or self.name in ("gasloc", "none"),
            f"outer.payload_density must be 1 for {self.name}, got {self.payload_density}. SPICE is --outer.name gasloc.",
        )
        if self.payload_dtype in FEW_BITS:
            self._check_few_bits()
        self._require_min(
            1, fragments="1 exchanges the whole model in every round.", group_size="4 is usual."
        )
        if self.group_size > 1 and self.name != "none":
            self._check_groups()
        require(
            self.drift_weight == "uniform" or (self.fragments == 1 and self.delay == 0),
            f"outer.drift_weight must be uniform with fragments or a delay, got {self.drift_weight}, {self.fragments} "
            f"fragments and a delay of {self.delay}. Use uniform, or fragments 1 and delay 0.",
        )

    def _check_groups(self) -> None:
        allows_groups = require(
            self.name == "gasloc" and self.topology != "complete" and self.payload_density == 1,
            f"outer.group_size {self.group_size} needs --outer.name gasloc, a sparse topology and all parameters in a "
            "message. Leave it out, or change those.",
        )
        if allows_groups:
            require(
                self.payload_dtype == "int4",
                f"outer.payload_dtype must be int4 with groups, got {self.payload_dtype}. Give --outer.payload_dtype "
                "int4, or leave outer.group_size out.",
            )

    def _check_few_bits(self) -> None:
        """Checks that a payload of fewer than 8 bits is possible: in a global average, or as int4 in dense gossip."""
        is_dense = require(
            self.payload_density == 1,
            f"outer.payload_dtype {self.payload_dtype} is too coarse for the parameters that SPICE sends. Use int8, or "
            "leave outer.payload_density out.",
        )
        if is_dense:
            require(
                self._averages_globally or self._is_modulo,
                f"outer.payload_dtype {self.payload_dtype} is too coarse for parameters, which {self.name} exchanges with "
                f"{self.topology or 'random_pairs'}. Use int4, or --outer.name diloco.",
            )

    def _check_steps(self, steps: list[int]) -> None:
        """Checks what depends on the number of steps in a round."""
        shortest = min(self.fewest_steps, *steps) if self.adapt else min(steps)
        require(
            self.delay == 0 or 0 < self.delay < shortest,
            f"outer.delay must be in [0, {shortest}), below the steps of the shortest round, got {self.delay}. 0 applies an "
            "exchange at once.",
        )
        require(
            self.name != "dadam" or max(steps) == 1,
            f"outer.local_steps must be 1 for dadam, got {self.local_steps}. Give --outer.local_steps 1, or use local_dadam "
            "for more.",
        )
        require(
            not self.measures or self.delay == 0,
            f"outer.delay must be 0 with outer.adapt or outer.measure, got {self.delay}. Timing the exchange by "
            "itself would end its overlap; leave them out.",
        )
        if self.adapt:
            require(
                isinstance(self.local_steps, int),
                f"outer.local_steps must be one number with outer.adapt, got {self.local_steps}. Each worker starts "
                "from it.",
            )
            require(
                1 <= self.fewest_steps <= min(steps),
                f"outer.fewest_steps must be in [1, outer.local_steps = {self.local_steps}], got {self.fewest_steps}. 1 is "
                "usual.",
            )

    def ignored_settings(self) -> list[str]:
        """Names the settings that differ from their defaults without an outer optimizer that would use them."""
        if self.name != "none":
            return []
        exempt = ("learning_rate", "momentum") if self._step_is_preset else ()
        changed = [f.name for f in dataclasses.fields(self) if getattr(self, f.name) != f.default]
        return [name for name in changed if name not in exempt]

    def step_warning(self) -> str | None:
        """Returns a warning if rounds of one step have the outer step of long rounds, or None."""
        steps_between_exchanges = self.steps_per_round * self.fragments  # of any one parameter
        if self.name not in ("gasloc", "diloco") or steps_between_exchanges > 1:
            return None
        # With a constant pseudo-gradient, momentum makes the outer step this many times as long.
        ratio = self.learning_rate / (1 - self.momentum_in_use)
        if ratio <= _RATIO_OF_ONE_STEP:
            return None
        return (
            f"outer.learning_rate {self.learning_rate} and outer.momentum {self.momentum_in_use} make a steady step "
            f"{ratio:.1f} times as long, which suits long rounds. With outer.local_steps 1 use --outer.learning_rate 0.9 "
            "--outer.momentum 0.2."
        )

    def last_round_problem(self, start: int, total: int) -> str | None:
        """Says if the last round is too short for the delay, or returns None."""
        last_round = (total - start) % self.steps_per_round  # 0 if the run ends with a whole round
        if 0 < last_round <= self.delay:
            return (
                f"run.steps must leave a last round of more than outer.delay = {self.delay} steps, got {last_round}. Use "
                f"{total - last_round} steps."
            )
        return None
