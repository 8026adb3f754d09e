"""Plants the faults of faults.toml in a copy of the project, one at a time, and prints which tests catch them.

This is mutation testing of the suite. It exits with 1 if a fault is missed, or if only a long test catches a silent one.
The module is also the pytest plugin that records the outcomes in the copy.
"""

import argparse
import contextlib
import fnmatch
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

import psutil

from tests import compile_cache

ROOT = Path(__file__).resolve().parents[1]
FAULTS = tomllib.loads((ROOT / "tests/faults.toml").read_text())
TIERS = {"quick": "not long", "long": "long and not weekly"}
OUTCOMES = ".outcomes.jsonl"


def pytest_runtest_logreport(report):
    if report.when != "teardown" or report.failed:
        # A test that is set up counts as failed until it returns, since a fault may kill the process.
        outcome = "failed" if report.when == "setup" and report.passed else report.outcome
        with (ROOT / OUTCOMES).open("a") as file:
            print(json.dumps([report.nodeid, outcome]), file=file)


def copy_project(copy):
    """Copies the files that git does not ignore, and links what make has installed."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file() or (ROOT / name).is_symlink():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name, follow_symlinks=False)
    for folder in (*ROOT.glob(".venv*"), *ROOT.glob(".s3-server")):
        (copy / folder.name).symlink_to(folder)


def rewrite(path, text):
    path.write_text(text)
    # Python would take the old bytecode for a file of the same size and second.
    for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*"):
        bytecode.unlink()


def run_tests(copy, arguments, limit_secs):
    """Returns the outcome of each test that ran in the copy, and pytest's last line. It ends all that they started."""
    (outcomes := copy / OUTCOMES).write_text("")
    # test_faults.py would notice every fault, by its changed text.
    command = [sys.executable, "-m", "pytest", "-p", "tests.faults", "--deselect=tests/test_faults.py"]
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        job, started = psutil.Popen([*command, *arguments], cwd=copy, process_group=0, **streams), set()
        try:
            while job.poll() is None and time.time() - outcomes.stat().st_mtime < limit_secs:
                started.update(job.children(recursive=True))  # some leave the group, and outlive their parent
                time.sleep(0.25)
            is_hung = job.poll() is None
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
            for process in started:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            job.wait()
        log.seek(0)
        last_line = log.read().strip("=\n ").rpartition("\n")[2].lstrip("= ")
    tests = dict(map(json.loads, outcomes.read_text().splitlines()))
    return ({}, f"hung in or after {next(reversed(tests), 'collection')}") if is_hung else (tests, last_line)


def try_fault(copy, name, options):
    """Returns the first tier in which tests fail with this fault and those tests, or "missed" and the reason."""
    fault, reasons = FAULTS[name], []
    text = (path := copy / fault["file"]).read_text()
    rewrite(path, text.replace(fault["old"], fault["new"]))
    try:
        for tier, marks in TIERS.items():
            arguments = ["-m", marks, f"--maxfail={int(not options.all)}", *(options.tests or fault["tests"])]
            tests, last_line = run_tests(copy, arguments, options.limit_secs)
            if failed := [test for test, outcome in tests.items() if outcome == "failed"]:
                return tier, failed
            reasons.append(f"{tier}: {last_line}")
        return "missed", reasons
    finally:
        rewrite(path, text)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", nargs="*", default=["*"], help="names or patterns of the faults to plant")
    parser.add_argument("--all", action="store_true", help="list all tests of the tier that catch a fault")
    parser.add_argument("--tests", nargs="+", help="files, folders or tests to run instead of a fault's own")
    parser.add_argument("--limit-secs", type=float, default=600, help="after which a test counts as hung")
    options = parser.parse_args()
    if unknown := [x for x in options.faults if not fnmatch.filter(FAULTS, x)]:
        parser.error(f"There is no fault {unknown[0]}. The faults are {', '.join(FAULTS)}.")
    if "JAX_COMPILATION_CACHE_DIR" not in os.environ:
        compile_cache.use()  # the checkout's, whose path is part of every key
    os.environ["GPU_COMPILE_DIR"] = str(ROOT / os.environ.get("GPU_COMPILE_DIR", ".gpu-compile"))
    os.environ.pop("PYTHONPYCACHEPREFIX", None)
    with tempfile.TemporaryDirectory(prefix="faults-") as folder:
        copy_project(copy := Path(folder).resolve())
        os.environ["PYTHONPATH"] = str(copy)  # which precedes an editable installation
        results = {}
        for name in [name for x in options.faults for name in fnmatch.filter(FAULTS, x)]:
            results[name] = try_fault(copy, name, options)
            print(f"{name}: {results[name][0]}", file=sys.stderr)
        catching = sorted({test for tier, tests in results.values() if tier in TIERS for test in tests})
        clean = run_tests(copy, catching, options.limit_secs)[0] if catching else {}
    print("| fault | silent | tier | test |\n|---|---|---|---|")
    code = 0
    for name, (tier, tests) in results.items():
        if tier in TIERS:
            sound = [test for test in tests if clean.get(test) == "passed"]
            tier, tests = (tier, sound) if sound else ("missed", [f"{tests[0]} does not pass without it"])
        code |= tier == "missed" or (tier == "long" and FAULTS[name]["silent"])
        print(f"| {name} | {'yes' if FAULTS[name]['silent'] else 'no'} | {tier} | {'; '.join(tests)} |")
    return code


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # to end the tests and remove the copy
    sys.exit(main())
