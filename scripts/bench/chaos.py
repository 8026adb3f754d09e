"""Trains under faults at random moments, and compares the result with an undisturbed run.

    python scripts/bench/chaos.py --faults 10 --out runs/chaos
    python scripts/bench/chaos.py --method swarm --faults 50 --arguments=--outer.payload_dtype=int4 --out runs/chaos-int4

A small run in rounds or of SCAPE trains on several processes of this machine, and is hit by one fault after the other: a
process is killed, all are killed, one is stopped, one gets SIGTERM, one finds the disk full, the run's folder disappears,
the newest checkpoint is cut short, or one of its bits flips. After each fault all processes must end by themselves, and the
run resumes from the last whole checkpoint. At the end the losses of all steps must equal those of the undisturbed run, bit
for bit. The same seed draws the same faults. The command also times the way from each fault to the next step.

With --method two-machines the commands of docs/cluster.md fine-tune a tiny model on two hosts with separate disks, and
every fault kills one host or both.

With --method swarm four members train for --minutes behind shaped links (Linux with iproute2). A member is killed, stopped,
leaves, gets a slow link or a full disk, and comes back; a fifth joins; one with another model tries to; one with a
mistyped setting joins, and diverges, collapses or stalls.

The command prints each promise, and exits with 1 if one was broken.
"""

import shutil
import statistics
import sys

from scape_gasloc.commands import _cli
from scripts.bench._chaos import group, swarm, two_machines
from scripts.bench._chaos.settings import Settings
from scripts.bench._lib.common import provenance, require_among, save
from scripts.bench._lib.tables import Row


def _compare_losses(settings: Settings) -> Row:
    result = (two_machines if settings.method == "two-machines" else group).run(settings)
    found, expected = result.pop("disturbed"), result.pop("undisturbed")
    different = sorted(step for step in expected | found if expected.get(step) != found.get(step))
    return result | {"compared": len(expected), "different": different}


def verdicts(result: Row) -> dict[str, bool]:
    """Returns each promise, and whether it was kept."""
    faults = result["faults"]
    ended = {f"All {len(faults)} faults ended as documented": all(fault["as_documented"] for fault in faults)}
    if result["method"] == "swarm":
        return ended | swarm.verdicts(result)
    return ended | {
        f"All {result['compared']} logged losses equal the undisturbed run's": not result["different"]
    }


def main(settings: Settings) -> Row:
    """Returns the content of chaos.json."""
    if settings.faults < 1 or settings.processes < 2 or settings.steps_between < 1:
        raise ValueError(
            "faults and steps-between must be at least 1, and processes at least 2, got "
            f"{settings.faults}, {settings.steps_between} and {settings.processes}."
        )
    require_among("kinds", settings.kinds, swarm.KINDS if settings.method == "swarm" else group.KINDS)
    shutil.rmtree(settings.work, ignore_errors=True)
    settings.work.mkdir(parents=True)
    result: Row = provenance("bench/chaos") | {"method": settings.method}
    result |= swarm.run(settings) if settings.method == "swarm" else _compare_losses(settings)
    result["kept"] = all(verdicts(result).values())
    save(settings.out / "chaos.json", result)
    for promise, is_kept in verdicts(result).items():
        print(f"{promise}: {'yes' if is_kept else 'NO'}")
    if times := [x["secs"] + x["restart_secs"] for x in result["faults"] if "restart_secs" in x]:
        spread = f"{min(times):.1f} to {max(times):.1f}"
        print(f"From a fault to the next step: a median of {statistics.median(times):.1f} s ({spread})")
    if result["kept"]:  # otherwise the processes' output tells why
        shutil.rmtree(settings.work)
    return result


if __name__ == "__main__":
    sys.exit(0 if _cli.run(main, Settings, __doc__)["kept"] else 1)
