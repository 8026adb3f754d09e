"""Command line of scripts/gpu/check.py. Wrong arguments end the command with exit code 2 before anything runs."""

import argparse
import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path

from scripts.gpu._calls import OPS

QUICK_REPEATS = 2


def _priority(op: str) -> int:
    """Puts `compress` first and the helpers on rows last, in case the time does not suffice for all."""
    if op.endswith(("_strips", "_cholesky")):
        return 0
    return 2 if op.endswith("_rows") else 1


@dataclasses.dataclass(frozen=True)
class Settings:
    """Options of the check, described in `parse`."""

    seconds: float = 330.0
    repeats: int = 15
    quick: bool = False
    untimed: bool = False
    out: Path = Path("gpu_check.json")
    ops: tuple[str, ...] = tuple(sorted(OPS, key=_priority))


def whole(text: str) -> int:
    """Reads a whole number."""
    value = float(text)
    if not (math.isfinite(value) and value >= 1 and value == int(value)):
        raise argparse.ArgumentTypeError(f"must be a whole number of at least 1, as 15; got {text}")
    return int(value)


def seconds(text: str) -> float:
    """Reads a finite positive number."""
    value = float(text)
    if not (math.isfinite(value) and value > 0):
        raise argparse.ArgumentTypeError(f"must be a finite number above 0, as 330; got {text}")
    return value


def check_writable(out: Path) -> None:
    """Raises OSError if the file cannot be written. An existing file is not changed, and no new file remains."""
    new = not out.exists()
    out.parent.mkdir(parents=True, exist_ok=True)
    with out.open("a"):
        pass
    if new:
        out.unlink()


def parse(arguments: Sequence[str] | None, description: str | None = None) -> Settings:
    """Reads the command line."""
    default = Settings()
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    add = parser.add_argument
    add(
        "--seconds",
        type=seconds,
        default=default.seconds,
        help="time limit; repeats and shapes that exceed it are left out (%(default)g)",
    )
    add("--untimed", action="store_true", help="only compare the results, as on a card that others use")
    add("--repeats", type=whole, help=f"timed runs of each ({default.repeats}; quick: {QUICK_REPEATS})")
    add("--quick", action="store_true", help="run on a CPU, with small shapes and interpreted kernels")
    add("--out", type=Path, default=default.out, help="JSON file for the results (%(default)s)")
    names = ", ".join(OPS)
    add("--ops", nargs="+", default=default.ops, choices=OPS, metavar="OP", help=f"check only these: {names}")
    options = parser.parse_args(arguments)
    try:
        check_writable(options.out)
    except OSError as error:
        reason = error.strerror or error
        parser.exit(
            2, f"{parser.prog}: error: --out {options.out} cannot be written ({reason}); name a file\n"
        )
    if options.repeats is None:
        options.repeats = QUICK_REPEATS if options.quick else default.repeats
    options.ops = tuple(options.ops)
    return Settings(**vars(options))
