"""Trains a configuration as two hosts, kills one, resumes on new hosts, and compares the losses with an undisturbed run.

    python scripts/bench/hosts.py --out runs/hosts --source data/notes -- --config tiny --mesh.data 2
    python scripts/bench/hosts.py --out runs/hosts --source data/notes --bucket s3://BUCKET/hosts -- --config ...

The hosts are on this machine, each with its own boot id, name, home and temporary folder. They first share their working
folder. With --bucket the run is repeated by hosts that share nothing but that: the token files are copied there, and the
hosts that resume have empty disks. Host 1 is killed once a checkpoint counts and a later step is logged, so the arguments
need a --checkpoint.every well below --run.steps. Writes hosts.json.
"""

import dataclasses
import pathlib
import re
import resource
import shutil
import time
from collections.abc import Sequence
from typing import Annotated, Any

import tyro

from scape_gasloc import _json
from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place, names_below, place
from scape_gasloc.checkpoint import finished
from scape_gasloc.commands import _cli
from scape_gasloc.report import SUMMARY_FILE
from scripts.bench._lib import hosts as _hosts
from scripts.bench._lib.common import provenance, save
from scripts.bench._lib.processes import Group, losses

_SECS = 7200.0
_LOOK_SECS = 0.5


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """A run over two hosts."""

    out: pathlib.Path
    """Folder for hosts.json. The hosts use a folder below it, which is removed at the end."""
    source: pathlib.Path
    """Folder of the token files."""
    arguments: Annotated[tuple[str, ...], tyro.conf.Positional]
    """For scripts/pretrain.py, after --."""
    bucket: str = ""
    """An empty folder in a bucket, which is emptied again at the end."""


def main(settings: Settings) -> dict[str, Any]:
    """Returns the content of hosts.json."""
    if not _hosts.can_be_made():
        raise ValueError(f"{_hosts.NEEDS}.")
    bucket = place(settings.bucket) if settings.bucket else None
    if bucket is not None and (not isinstance(bucket, BucketPath) or bucket.exists()):
        raise ValueError(f"--bucket must be an empty folder at s3:// or gs://, got {bucket}.")
    work, source = settings.out.absolute() / "work", settings.source.absolute()
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(parents=True)

    def new(run: Place, tokens: Place) -> list[str]:
        return [*settings.arguments, "--run.folder", str(run), "--data.source", str(tokens)]

    with _started(work, "undisturbed", new(work / "undisturbed", source), shares=True) as group:
        _finish(group)
    expected, summary = losses(work / "undisturbed"), _summary(work / "undisturbed")
    shutil.rmtree(work / "undisturbed")
    runs = {"shared folder": _disturbed(work, work / "run", new(work / "run", source), expected)}
    shutil.rmtree(work / "run")
    if bucket is not None:
        for name in names_below(source):
            (bucket / "tokens" / name).write_bytes((source / name).read_bytes())
        runs["bucket"] = _disturbed(work, bucket / "run", new(bucket / "run", bucket / "tokens"), expected)
        bucket.remove_all()
    result = {
        **provenance("bench/hosts"),
        **{name: summary[name] for name in ("parameters", "steps", "validation_loss")},
        "losses": list(expected.values()),
        "peak_bytes_of_a_host": 1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss,
        "runs": runs,
    }
    save(settings.out / "hosts.json", result, indent=1)
    shutil.rmtree(work)
    print(_json.dumps(result, indent=1))
    return result


def _disturbed(
    work: pathlib.Path, run: Place, arguments: Sequence[str], expected: dict[int, float]
) -> dict[str, Any]:
    shares = isinstance(run, pathlib.Path)
    name = "folder" if shares else "bucket"
    with _started(work, f"{name}-killed", arguments, shares) as group:

        def is_past_a_checkpoint() -> bool:
            time.sleep(_LOOK_SECS)
            return _logged(group) > max(finished(run), default=max(expected))

        group.wait_until(is_past_a_checkpoint, _SECS)
        group.processes[1].kill()
        codes, killed_at = group.codes(_SECS), _logged(group)
    resumed_from = finished(run)[-1]
    with _started(work, f"{name}-resumed", ["--resume", str(run)], shares) as group:
        _finish(group)
    found = losses(run)
    return {
        "killed_after_step": killed_at,
        "exit_code_of_the_other": codes[0],
        "resumed_from_step": resumed_from,
        "steps_with_another_loss": sorted(x for x in expected | found if expected.get(x) != found.get(x)),
        "validation_loss": _summary(run)["validation_loss"],
    }


def _started(work: pathlib.Path, name: str, arguments: Sequence[str], shares: bool) -> Group:
    print(f"{name} ...", flush=True)
    folder = work / "hosts" / name
    folder.mkdir(parents=True)
    hosts = [_hosts.Host(folder / f"host{index}", work if shares else None) for index in range(2)]
    return Group(folder, tuple(arguments), hosts)


def _finish(group: Group) -> None:
    if group.codes(_SECS) != [0, 0]:
        raise ValueError(f"the run did not finish:\n{group.told(0)[-3000:]}\n{group.told(1)[-3000:]}")


def _logged(group: Group) -> int:
    """The last step that host 0 has printed; the metrics reach a bucket later."""
    return max(map(int, re.findall(r"^step +(\d+)\b", group.told(0), re.MULTILINE)), default=0)


def _summary(run: Place) -> dict[str, Any]:
    return _json.loads((run / SUMMARY_FILE).read_bytes())


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
