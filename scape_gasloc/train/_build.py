"""Builds what is fixed before a run's first step: data, model, mesh, optimizer and step function."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax

import scape_jax
from _scape_common.mesh.shared_mesh import Workers, shared_mesh
from scape_gasloc import models
from scape_gasloc.config import AXIS_NAME, WORKER_AXIS, Config, division_of
from scape_gasloc.config._config import REPLICA_AXIS
from scape_gasloc.swarm import join, member
from scape_gasloc.train import preflight
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._sharing import devices_in_use, vmaps_workers
from scape_gasloc.train.mesh import make_mesh
from scape_gasloc.train.method import DataParallel, Method
from scape_gasloc.train.optimizers import make_optimizer
from scape_gasloc.train.outer import make_round
from scape_gasloc.train.rounds import Rounds
from scape_gasloc.train.schedules import Schedule, make_schedule


def build(config: Config) -> Setup:
    """Checks that this machine can run the settings, and makes everything that stays fixed during the run.

    Workers share the devices that exist if these are too few; `prepare_for` makes virtual ones. Nothing is compiled yet.
    """
    preflight.check(config)
    mesh, schedule = mesh_of(config), make_schedule(config.schedule, config.run.steps)
    tx, step = make_step(config, schedule, mesh)
    return Setup(config, config.model.build(), step.mesh, preflight.open_data(config), schedule, tx, step)


def mesh_of(config: Config, devices: Sequence[jax.Device] | None = None) -> Workers:
    """Builds the configured worker mesh over the given devices, or over those of all processes."""
    mesh, in_rounds = config.mesh, config.outer.name != "none"
    count = devices_in_use(config) if devices is None else len(devices)
    if count < mesh.devices:  # Workers share devices.
        devices = devices or jax.devices()[:count]
        if len(devices) < count:
            raise ValueError(
                f"mesh.workers_per_device = {mesh.workers_per_device} needs {count} devices, this process has "
                f"{len(devices)} ({jax.default_backend()}). Set it to 0, so that the workers share these."
            )
        shape = {WORKER_AXIS: mesh.worker, AXIS_NAME: mesh.data} if in_rounds else {AXIS_NAME: mesh.data}
        on_gpu = devices[0].platform != "cpu"
        return shared_mesh(shape, devices, together=vmaps_workers(config, on_gpu))
    # An island is a group of data-parallel workers that takes local steps on its own. Only rounds have an axis for them.
    islands = mesh.worker if in_rounds else None
    return make_mesh(
        mesh.data,
        islands=islands,
        fsdp=mesh.fsdp,
        tensor=mesh.tensor,
        devices=devices,
        replicas=mesh.replicas,
    )


def _make_train_step(config: Config, schedule: Schedule, mesh: Workers) -> tuple[Any, Any]:
    """Builds the optimizer and the data-parallel step, for a run without rounds."""
    tx = make_optimizer(config, schedule, AXIS_NAME)
    model, division = config.model.build(), division_of(config)
    return tx, scape_jax.make_train_step(
        models.loss_fn(model, division),
        tx,
        mesh,
        axis_name=AXIS_NAME,
        accumulate=config.data.accumulate,
        offload=config.optimizer.offload_wanted,
        param_specs=None if division is None else models.param_specs(model, division),
        replica_axis=REPLICA_AXIS if config.mesh.replicas > 1 else None,
        overlap=config.optimizer.overlap,
    )


class _Kind(NamedTuple):
    """Says when a kind of training applies, and what builds its optimizer and step, and its `Method`."""

    applies: Callable[[Config], bool]
    make_step: Callable[[Config, Schedule, Workers], tuple[Any, Any]]
    make_method: Callable[[Setup], Method]


_KINDS = (
    # Looked up when called, since these modules import this package, and may be the first to be loaded.
    _Kind(
        lambda config: config.swarm.is_on,
        lambda *args: join.make_member_round(*args),
        lambda setup: member.MemberRounds(setup),
    ),
    _Kind(lambda config: config.outer.name != "none", make_round, Rounds),
    _Kind(lambda config: True, _make_train_step, DataParallel),
)


def _kind_of(config: Config) -> _Kind:
    return next(kind for kind in _KINDS if kind.applies(config))


def make_step(config: Config, schedule: Schedule, mesh: Workers) -> tuple[Any, Any]:
    """Builds the optimizer, and the step or round that applies it."""
    return _kind_of(config).make_step(config, schedule, mesh)


def make_method(setup: Setup) -> Method:
    """Creates what the loop drives."""
    return _kind_of(setup.config).make_method(setup)
