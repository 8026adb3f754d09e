"""Lists the runs among which `plan` advises.

Each is a list of arguments that goes through the parser of `train`, and is timed from the resulting config alone. So the
advised command starts exactly the run that was timed.
"""

import contextlib
import dataclasses
import functools
import io
import shlex
from collections.abc import Collection, Iterator, Sequence

from scape_gasloc.commands import _finetuning, pretrain
from scape_gasloc.commands._flag_values import flag_name
from scape_gasloc.commands._plan_memory import Changes
from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config._config import EXCHANGE_SECTIONS
from scape_gasloc.config._optimizer_section import allows_bits
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.config._resolver import resolve
from scape_gasloc.config.presets import LITTLE_STATE
from scape_gasloc.simulate._plan import Plan
from scape_gasloc.simulate._time_to_loss import ROUND_LENGTHS, Candidate, steps_to_loss
from scape_gasloc.supervise._survivors import require_survivable
from scape_gasloc.train._gpu_memory import usable_bytes
from scape_gasloc.train._hardware import DEVICES, Device
from scape_gasloc.train._memory import _needed_bytes, what_fits
from scape_gasloc.train._nodes import node_layout
from scape_gasloc.train._overlap import EXTRA_STEPS

ALONE = "alone"
_FEWEST_ROUNDS = 10
_DENSITIES = (0.1, 0.01)
_GROUP = 4  # workers
_FEWEST_GROUPS = 4
_TOO_LARGE = "does not fit"
_DEFAULTS = dotted(Config())
# What `finetune` would pick differently for another mesh or machine.
_PICKED = ("data.global_batch", "data.length", "data.accumulate", "model.dtype")
# What `train` may pick for itself, or a preset may set, even if the user's run has the default value.
_ALWAYS_GIVEN = ("mesh.data", "run.steps", "outer.local_steps")


@dataclasses.dataclass(frozen=True)
class Search:
    """Varies the run that `arguments` start, which `plan` has timed.

    Attributes:
      gpu: the card on which a run must fit, if it is known.
      local_steps: the only length of a round to try, if the user gave one.
      hosts: how many --hosts must be able to lose one of them, or 0.
      left_out: why each method that is no candidate cannot run, as found so far.
    """

    plan: Plan
    arguments: list[str]
    gpu: Device | None
    local_steps: int | None
    hosts: int = 0
    left_out: dict[str, str] = dataclasses.field(default_factory=dict)

    @functools.cached_property
    def _train_arguments(self) -> pretrain._Arguments:
        return pretrain._read_arguments(self.arguments)

    def candidates(self) -> list[Candidate]:
        """Returns the runs that fit in memory, from the most to the least similar to dense training on one machine."""
        config, nodes = self.plan.config, self.plan.num_links
        if nodes == 1 or config.mesh.workers_per_device > 1:  # such a run uses no link
            return []
        dense_optimizer = "adamw" if config.optimizer._method.compresses else config.optimizer.name
        if self._train_arguments.resume is not None:
            return self._variants_of_resume(dense_optimizer)
        runs = [*self._dense_and_quantized(dense_optimizer), *self._sparse()]
        return runs + self._users_run_unless_among(runs)

    def _dense_and_quantized(self, optimizer: str) -> list[Candidate]:
        """Returns the variants of a dense optimizer that can run. Where none can, it tries optimizers with less state."""
        runs = list(self._variants_of(optimizer)) or list(self._variants_of("adams"))
        if not any(x.config.optimizer.bits for x in runs):
            # LITTLE_STATE has the settings of a method that compresses its exchange and needs little memory.
            runs += self._with_method(str(LITTLE_STATE["optimizer.name"]), self.plan.num_links, LITTLE_STATE)
        return runs

    def _sparse(self) -> Iterator[Candidate]:
        """Yields the runs with SCAPE at each of `_DENSITIES`."""
        for density in _DENSITIES:
            scape = {"optimizer.name": "scape", "optimizer.rule": "compensated", "optimizer.density": density}
            yield from self._with_method(f"scape_d{density:g}", self.plan.num_links, scape)

    def _users_run_unless_among(self, others: Sequence[Candidate]) -> list[Candidate]:
        """Returns the user's own run with enough steps for the dense loss, or [] if it is among `others` or cannot run."""
        config = self.plan.config
        changes = {key: dotted(config)[key] for key in ("mesh.worker", "mesh.data")}
        changes["run.steps"] = steps_to_loss(config, config.run.steps)
        label = _method_name(config, taken={*self.left_out, *(x.name for x in others)})
        runs = self._if_runnable(label, self.arguments, changes)
        return [x for x in runs if all(x.config != other.config for other in others)]

    def _variants_of_resume(self, name: str) -> list[Candidate]:
        """Returns the resumed run as it is, and with the changes that keep its optimizer's state: other bits,
        or overlap.

        `name` is that of the dense optimizer, with which the labels of these variants begin.
        """
        config, bits = self.plan.config, self.plan.config.optimizer.bits
        with_other_bits: dict[str, Changes] = {}
        if config.outer.name == "none":
            for label, other_bits in ((name, 0), (f"{name}_2bit", 2)):
                if other_bits != bits:  # `_if_runnable` leaves it out if the run's method takes no bits
                    with_other_bits[label] = {"optimizer.bits": other_bits}
        own_label = _method_name(config, with_other_bits.keys())
        variants = {own_label: Changes()} | with_other_bits
        if bits and not config.optimizer.overlap:
            steps = round(EXTRA_STEPS * config.run.steps)  # Overlap needs more steps for the same loss.
            variants[f"{name}_{bits}bit_overlap"] = {"optimizer.overlap": True, "run.steps": steps}
        return [
            x
            for label, changes in variants.items()
            for x in self._if_runnable(label, self.arguments, changes)
        ]

    def as_configured(self) -> list[Candidate]:
        """Returns the user's own run, in micro-batches that fit, or nothing if there are none."""
        label = _method_name(self.plan.config, ())
        return dataclasses.replace(self, left_out={})._if_runnable(label, self.arguments, {})

    def _variants_of(self, name: str) -> Iterator[Candidate]:
        """Yields the runs of optimizer `name`: on one machine, dense, compressed, and in rounds of several lengths."""
        nodes, dense = self.plan.num_links, Changes({"optimizer.name": name})
        yield from self._with_method(ALONE, 1, dense)
        yield from self._with_method(name, nodes, dense)
        yield from self._with_method(f"{name}_bf16", nodes, dense | {"optimizer.payload_dtype": "bfloat16"})
        for bits in (2, 1):
            yield from self._with_method(f"{name}_{bits}bit", nodes, dense | {"optimizer.bits": bits})
        overlap = dense | {"optimizer.bits": 2, "optimizer.overlap": True}
        yield from self._with_method(f"{name}_2bit_overlap", nodes, overlap)
        longest = self.plan.config.run.steps // _FEWEST_ROUNDS
        lengths = [self.local_steps] if self.local_steps else [x for x in ROUND_LENGTHS if x <= longest]
        outers: dict[str, Changes] = {"diloco_int4": {"outer.name": "diloco"}}
        if nodes > 2:  # Between two workers, gossip is an all-reduce.
            outers["gasloc_int4"] = {"outer.name": "gasloc"}
        if nodes >= _FEWEST_GROUPS * _GROUP and nodes % _GROUP == 0:
            outers["gasloc_groups"] = {"outer.name": "gasloc", "outer.group_size": _GROUP}
        for label, outer in outers.items():
            for length in lengths:
                rounds = outer | {"outer.payload_dtype": "int4", "outer.local_steps": length}
                runs = self._with_method(label, nodes, dense | rounds)
                if not runs:  # The method is left out, and its longer rounds with it.
                    break
                yield from runs

    def _with_method(self, label: str, nodes: int, method: Changes) -> list[Candidate]:
        """Returns the user's run on `nodes` nodes with the optimizer and exchange settings `method`, as a
        list of one.

        The list is empty if that cannot run, and `left_out[label]` then gives the reason.
        """
        config, mesh, current = self.plan.config, self.plan.config.mesh, dotted(self.plan.config)
        devices_per_node = mesh.workers * mesh.replicas // self.plan.num_links
        layout = node_layout(nodes, devices_per_node, "outer.name" in method)
        if mesh.devices_of_worker > 1:  # A sharded model has no replicas, so their devices shard it further.
            layout |= {"mesh.fsdp": mesh.fsdp * layout["mesh.replicas"], "mesh.replicas": 1}
        if nodes == 1:  # the micro-batches stay as large
            layout["data.accumulate"] = config.data.accumulate * self.plan.num_links
        # The user's settings of the exchange and of a particular optimizer give way to `method`.
        replaced = [key for key in current if key.startswith(EXCHANGE_SECTIONS) or not allows_bits([key])]
        arguments = _without(self.arguments, replaced)
        changes = {"optimizer.bits": 0, "optimizer.overlap": False, "outer.name": "none"} | method | layout
        # The steps depend only on the method and the islands. Any batch that these divide makes a valid config.
        islands = {"mesh.worker": layout["mesh.worker"], "data.global_batch": nodes}
        changes["run.steps"] = steps_to_loss(update(Config(), method | islands), config.run.steps)
        runs = self._if_runnable(label, arguments, changes)
        if runs or self.left_out[label] == _TOO_LARGE:
            return runs
        # `train` has refused it, perhaps for settings of another method in a preset or file. Reset these by flags.
        resets = {key: _DEFAULTS[key] for key in replaced if current[key] != _DEFAULTS[key]}
        return self._if_runnable(label, arguments, resets | changes)

    def _if_runnable(self, label: str, arguments: list[str], changes: Changes) -> list[Candidate]:
        """Times the run that `arguments` start with these changed settings, and returns it as a list of one.

        A run that is too large for the GPU gets more micro-batches or recomputation. If it still does not fit, or if `train`
        refuses it, the list is empty, and `left_out[label]` gives the reason.
        """
        changes = self._flags_for(changes)
        replaced = [*changes, "run.tokens"] if "run.steps" in changes else changes
        arguments = [*_without(arguments, replaced), *shlex.split(as_flags(changes))]
        try:
            config = config_on(self.gpu, arguments)
            if self.hosts and label != ALONE:
                require_survivable(config, self.hosts)
        except ValueError as error:
            self.left_out[label] = str(error).partition(". ")[0]  # its first sentence
            return []
        if self.gpu and _needed_bytes(config, self.gpu) > (room := usable_bytes(self.gpu.memory_bytes)):
            savings = what_fits(config, room, self.gpu)
            self.left_out[label] = _TOO_LARGE
            return self._if_runnable(label, arguments, changes | savings) if savings else []
        self.left_out.pop(label, None)
        return [Candidate(label, arguments, config, self.plan.for_config(config).predict_configured())]

    def _flags_for(self, changes: Changes) -> Changes:
        """Returns the settings that a command has to give in order to make these changes to the user's run."""
        current = dotted(self.plan.config)
        # Flags that change nothing would only lengthen the advised command.
        at_default = {key for key, x in changes.items() if x == current[key] == _DEFAULTS[key]}
        flags = {key: x for key, x in changes.items() if key in _ALWAYS_GIVEN or key not in at_default}
        if self._train_arguments.config != "finetune":
            return flags
        # That preset would pick these anew for another mesh, so they are fixed at the values that were timed.
        picked = {key: current[key] for key in _PICKED}
        return picked | {"model.remat": self.plan.config.model.build().remat} | flags


def _method_name(config: Config, taken: Collection[str]) -> str:
    """Names the user's own run like the other candidates. The table has one row per name, so it avoids `taken`."""
    optimizer, outer = config.optimizer, config.outer
    if outer.name == "none":
        parts: list[str] = [optimizer.name]
        if optimizer.has_density and optimizer.density < 1:
            parts.append(f"d{optimizer.density:g}")
        if optimizer.bits:
            parts.append(f"{optimizer.bits}bit")
        if optimizer.overlap:
            parts.append("overlap")
        name = "_".join(parts)
    elif outer.group_size > 1:
        name = "gasloc_groups"
    else:
        name = outer.name if outer.payload_dtype == "float32" else f"{outer.name}_{outer.payload_dtype}"
    return f"{name}_as_given" if name in taken else name


def config_on(gpu: Device | None, arguments: Sequence[str]) -> Config:
    """Returns the config that `train` makes of its arguments on this card."""
    request, resumed = pretrain._request(pretrain._read_arguments(list(arguments)))
    if resumed:
        return resolve(request).config
    gpu = gpu or DEVICES["gh200"]  # the default of --device
    with contextlib.redirect_stdout(io.StringIO()):
        return _finetuning.fit_to_devices(_finetuning.set_up_data(resolve(request), 1, gpu), gpu).config


def _without(arguments: Sequence[str], keys: Collection[str]) -> list[str]:
    """Removes the flags of these settings, with their values."""
    kept, is_removed = [], False
    for word in arguments:
        if word.startswith("--"):
            is_removed = flag_name(word) in keys
        if not is_removed:
            kept.append(word)
    return kept
