"""Runs the whole suite, one pytest call for each environment, and prints a table. It needs only the standard library.

`make test-all` and `make test-weekly` call it. The last result of each job stays in .test-all, with its commit.
"""

import argparse
import ast
import collections
import json
import shlex
import subprocess
import sys
import time
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

FOLDER = Path(".test-all")
WHOLE, WEEKLY = "CHOICE=-m 'not weekly'", "CHOICE=-m weekly"
# Name -> patterns of files below tests/, and what make installs for them. A file belongs to the first area that it
# matches. All areas run in one call and in this order, the long files first so that both cores are busy to the end.
AREAS = {
    "distributed": ("scape_gasloc/distributed/*", "s3-server"),
    "compile": ("gpu_compile/*", "gpu-compile"),
    "stub": ("gpu_stub/test_first_run.py gpu_stub/test_kernels.py", "gpu-compile"),  # next-stub has them all
    "scripts": ("scripts/*", "gpu-compile ecosystem"),
    "project": ("test_*", "gpu-compile ecosystem s3-server sphinx"),
    "swarm": ("*/test_swarm*", "ecosystem"),
    "checkpoints": ("scape_gasloc/checkpoint/*", "s3-server"),
    "commands": ("scape_gasloc/commands/*", "gpu-compile ecosystem s3-server"),
    "train": ("scape_gasloc/train/*", "gpu-compile"),
    "trainer": ("scape_gasloc/*", "gpu-compile ecosystem s3-server"),
    "scape": ("scape_jax/*", "gpu-compile ecosystem"),
    "gasloc": ("gasloc_jax/*", "ecosystem"),
    "kernels": ("pallas_kernels/* common/*", "gpu-compile"),
}
# Name -> arguments of make.
ENVIRONMENTS = {
    "next": ["test-next", WHOLE],
    "next-stub": ["test-gpu-stub", WHOLE],
    "oldest": ["test-oldest"],
    "libraries": ["test-libraries", "JAX=$(LIBRARY_JAX)", "LIBRARY_TESTS=$(LIBRARY_CORE_TESTS)"],
    "torch": ["test-torch"],
    "notebooks": ["test-notebooks", WHOLE],
}
WEEKLY_JOBS = {
    "weekly": ["dev", "gpu-compile", "ecosystem", "s3-server", "tunix", "test", WEEKLY],
    "newest": ["test-newest"],
    "newest-libraries": ["test-libraries"],
}
JOBS = [*AREAS, *ENVIRONMENTS, *WEEKLY_JOBS]
NO_TESTS = {"test-newest"}  # targets without pytest


def area_of(file):
    matching = (x for x in AREAS if any(fnmatchcase(file, f"tests/{p}") for p in AREAS[x][0].split()))
    return next(matching, None)


def select(pattern):
    """Returns the jobs that a pattern names. Earlier versions had parts, as in scape-2, which stand for the whole job."""
    return [x for x in JOBS if fnmatchcase(x, pattern)] or [
        x for x in JOBS if x == pattern.rpartition("-")[0]
    ]


def calls(names):
    """Yields the jobs and the arguments of each call of make."""
    if areas := [x for x in AREAS if x in names]:
        files = sorted(map(str, Path("tests").rglob("test_*.py")))
        tests = [file for area in areas for file in files if area_of(file) == area]
        needs = dict.fromkeys(target for area in areas for target in AREAS[area][1].split())
        yield areas, ["dev", *needs, "test", WHOLE, f"TESTS={' '.join(tests)}"]
    yield from (([x], arguments) for x, arguments in (ENVIRONMENTS | WEEKLY_JOBS).items() if x in names)


def run(names, arguments, flags):
    """Calls make, and stores the result of each of its jobs."""
    began = time.monotonic()
    for path in (*FOLDER.glob("junit-*"), *(FOLDER / f"{name}.json" for name in names)):
        path.unlink(missing_ok=True)
    commit = subprocess.getoutput("git describe --always --dirty=+ --exclude='*' 2>/dev/null")
    report = (
        f"$$(mktemp {shlex.quote(str(FOLDER.absolute()))}/junit-XXXXXX)"  # a target may call pytest twice
    )
    options = f'--junitxml="{report}" -o junit_family=xunit1 --durations=20 {flags}'
    code = subprocess.call(["make", *arguments, f"PYTEST_FLAGS={options}"], stdin=subprocess.DEVNULL)
    tests = {name: [] for name in names}
    reports = [ElementTree.parse(path) for path in FOLDER.glob("junit-*") if path.stat().st_size]
    for case in (case for report in reports for case in report.iter("testcase")):
        name = area_of(case.get("file", "")) if len(names) > 1 else None
        tests[name if name in tests else names[0]].append(outcome_of(case))
    if code and not any(x[1] == "failed" for found in tests.values() for x in found):
        for found in tests.values():
            found.append([f"make {arguments[0]} ended with {code}", "failed", "", 0])
    for name, found in tests.items():
        if not found:
            outcome = ["passed", ""] if arguments[0] in NO_TESTS else ["skipped", "no test ran"]
            found.append([f"make {arguments[0]}", *outcome, 0])
        # Areas overlap in time, so each gets its share of the call.
        total = sum(x[3] for area in tests.values() for x in area)
        share = sum(x[3] for x in found) / total if total else 1 / len(names)
        result = {"commit": commit, "minutes": share * (time.monotonic() - began) / 60, "tests": found}
        (FOLDER / f"{name}.json").write_text(json.dumps(result))


def outcome_of(case):
    """Returns the name, the outcome, the reason for a skip and the seconds of a test in pytest's report."""
    skip, has_failed = case.find("skipped"), any(x.tag in ("failure", "error") for x in case)
    outcome = "failed" if has_failed else "passed" if skip is None else "skipped"
    reason = " ".join(skip.get("message", "").split()) if outcome == "skipped" else ""
    if reason == "collection skipped":  # the text is the repr of (file, line, reason)
        reason = ast.literal_eval(skip.text)[2].removeprefix("Skipped: ")
    return [f"{case.get('file')}::{case.get('name')}", outcome, reason, float(case.get("time", 0))]


def print_table(names):
    """Returns whether all these jobs have run without a failure."""
    total, failures, minutes = collections.Counter(), [], 0

    def row(name, counts, minutes, commit="", notes=""):
        cells = "".join(f" {counts[x]:>7} |" for x in ("passed", "failed", "skipped"))
        print(f"| {name:<16} |{cells} {minutes:>7.1f} | {commit:<9} | {notes} |")

    print(f"\n| {'job':<16} |  passed |  failed | skipped | minutes | commit    | reasons for skips |")
    print("|---" * 7 + "|")
    for name in names:
        if not (path := FOLDER / f"{name}.json").exists():
            failures.append(f"NOT RUN {name}")
            continue
        result = json.loads(path.read_text())
        counts = collections.Counter(x[1] for x in result["tests"])
        reasons = collections.Counter(x[2] for x in result["tests"] if x[1] == "skipped")
        row(
            name,
            counts,
            result["minutes"],
            result["commit"],
            "; ".join(f"{n}: {x}" for x, n in reasons.items()),
        )
        total, minutes = total + counts, minutes + result["minutes"]
        failures += [f"FAILED in {name}: {x[0]}" for x in result["tests"] if x[1] == "failed"]
    row("total", total, minutes)
    if failures:
        print("", *failures, "To run jobs again: make test-all JOBS='NAME ...'", sep="\n")
    return not failures


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "jobs", nargs="*", help="names or patterns of jobs; by default all but the weekly ones"
    )
    parser.add_argument("--flags", default="", help="further flags for pytest")
    parser.add_argument("--list", action="store_true", help="print the names of the jobs as JSON")
    parser.add_argument("--table", action="store_true", help="print the last results, and run nothing")
    options = parser.parse_args(arguments)
    if unknown := [x for x in options.jobs if not select(x)]:
        parser.error(f"There is no job {unknown[0]}. The jobs are {', '.join(JOBS)}.")
    chosen = {name for x in options.jobs for name in select(x)} or {*AREAS, *ENVIRONMENTS}
    names = [name for name in JOBS if name in chosen]
    if options.list:
        print(json.dumps(names))
        return 0
    FOLDER.mkdir(exist_ok=True)
    for jobs, targets in () if options.table else calls(names):
        print(f"Running {', '.join(jobs)}", flush=True)
        run(jobs, targets, options.flags)
    return int(not print_table(names))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("Interrupted. python -m tests.jobs --table shows which jobs are left.")
