"""Defines and validates the settings of a run, and provides presets."""

from scape_gasloc._fields import dotted, gather_problems, to_dict, update
from scape_gasloc.config._config import AXIS_NAME, FSDP_AXIS, TENSOR_AXIS, WORKER_AXIS, Config, division_of
from scape_gasloc.config._link_section import LinkConfig
from scape_gasloc.config._model_section import ModelConfig
from scape_gasloc.config._optimizer_section import OptimizerConfig, path_predicate
from scape_gasloc.config._outer_section import OuterConfig
from scape_gasloc.config._sections import (
    CheckpointConfig,
    DataConfig,
    EvalConfig,
    LogConfig,
    MeshConfig,
    RunConfig,
    ScheduleConfig,
)
from scape_gasloc.config._settings_file import read_settings
from scape_gasloc.config.presets import preset
