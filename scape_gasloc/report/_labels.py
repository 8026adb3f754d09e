"""Labels the runs of a comparison by the settings in which they differ."""

from collections.abc import Sequence
from typing import Any

from scape_gasloc.config import Config, dotted
from scape_gasloc.config._outer_section import _ALL_TO_ALL
from scape_gasloc.migrations import migrate_settings
from scape_gasloc.report._report import RunResults

# A label shows these whenever they differ: the format, and the value that goes without saying. Methods differ in too many
# other settings for one line, so those only tell apart runs whose labels would be equal.
_MAIN: dict[str, tuple[str, Any]] = {
    "optimizer.rule": ("{} rule", "paper"),
    "optimizer.whiten": ("whitened", False),
    "optimizer.overlap": ("overlap", False),
    "outer.topology": ("{} graph", None),
    "outer.local_steps": ("{} local steps", None),
    "outer.payload_dtype": ("{}", "float32"),
    "outer.payload_density": ("payload density {}", 1),
    "model.preset": ("{}", None),
    "workers": ("{}", None),
    "data.global_batch": ("batch {}", None),
    "schedule.learning_rate": ("rate {:.3g}", None),
    "run.seed": ("seed {}", None),
}
_IGNORED = ("run.name", "run.folder", "data.cache", "log.", "checkpoint.every", "checkpoint.keep")


def labels(runs: Sequence[RunResults]) -> list[str]:
    """Returns each run's name, followed by its description unless the name has it."""
    pairs = zip(names(runs), descriptions(runs), strict=True)
    return [name if text in name else f"{name} ({text})" for name, text in pairs]


def names(runs: Sequence[RunResults]) -> list[str]:
    """Returns the folders' names. Equal ones also get the parent folders that differ, such as a Slurm job's number.

    For example, jobs/17/out/run and jobs/18/out/run become 17/run and 18/run.
    """
    reversed_paths = [str(run.folder).split("/")[::-1] for run in runs]
    result = []
    for run, path in zip(runs, reversed_paths, strict=True):
        namesakes = [other for other in reversed_paths if other[0] == path[0]]
        differing = [
            folder
            for level, folder in enumerate(path)
            if any(level >= len(other) or other[level] != folder for other in namesakes)
        ]
        result.append("/".join([*reversed(differing), run.folder.name]))
    return result


def descriptions(runs: Sequence[RunResults]) -> list[str]:
    """Returns each run's method, and the settings that set it apart."""
    settings = [_settings(run) for run in runs]
    differing = _differing(settings)
    share_optimizer = len(runs) > 1 and len({run._inner for run in runs}) == 1
    labels = []
    for run, values in zip(runs, settings, strict=True):
        # An inner optimizer that all runs have is left out, unless a run has no outer one to name.
        words = [(run._outer or run._inner) if share_optimizer else run._method]
        for key, (template, default) in _MAIN.items():
            if key in differing and values.get(key, default) != default:
                words.append(template.format(values[key]))
        labels.append(", ".join(words))
    # Runs whose labels are still equal get all the settings in which they differ from each other.
    unique_labels = []
    for label, values in zip(labels, settings, strict=True):
        keys = _differing([x for x, other in zip(settings, labels, strict=True) if other == label])
        unique_labels.append(", ".join([label, *(f"{key}={x}" for key, x in values.items() if key in keys)]))
    return unique_labels


def _differing(settings: Sequence[dict[str, Any]]) -> set[str]:
    first = settings[0]
    return {key for values in settings for key in {*values, *first} if values.get(key) != first.get(key)}


def _settings(run: RunResults) -> dict[str, Any]:
    """Returns the dotted settings that apply to a run. It is not validated, so that runs of any version compare."""
    values = dotted(Config()) | migrate_settings(run.config, run.folder).current
    islands, data = values["mesh.worker"], values["mesh.data"]
    if islands > 1 and data > 1:
        values["workers"] = f"{islands} islands of {data}"
    else:
        values["workers"] = f"{islands * data} workers" if islands * data > 1 else f"{islands * data} worker"
    topology = values.pop("outer.topology")
    if values["outer.name"] not in _ALL_TO_ALL:  # These have no choice of graph.
        values["outer.topology"] = topology or "random_pairs"
    ignored = (*_IGNORED, "outer.") if values["outer.name"] == "none" else _IGNORED
    return {key: x for key, x in values.items() if not key.startswith(ignored)}
