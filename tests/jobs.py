"""Runs all tests as independent jobs, for `make test-all`. It needs only the standard library.

Results are kept for each state of the tree, so that a second call runs only the jobs that have none yet.
"""

import argparse
import collections
import hashlib
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from fnmatch import fnmatchcase
from pathlib import Path

OUTSIDE = "outside of a test"
MINUTES = 15  # that a job should take on two cores
# (name, patterns of files below tests/, parts, what make installs first). A file belongs to the first row that it matches.
# Parts take tests by turns, so files whose tests share a long compilation have rows with one part.
SUITES = (
    ("kernels", "pallas_kernels/* common/*", 2, "gpu-compile"),
    ("scape", "scape_jax/*", 6, "gpu-compile ecosystem"),
    ("swarm", "*/test_swarm*", 2, "ecosystem"),
    ("gasloc", "gasloc_jax/*", 3, "ecosystem"),
    ("compile-memory", "gpu_compile/test_memory.py", 1, "gpu-compile"),
    ("compile-kernels", "gpu_compile/test_compile.py gpu_compile/test_cards.py", 1, "gpu-compile"),
    ("compile-schedules", "gpu_compile/test_overlap.py gpu_compile/test_offload.py", 1, "gpu-compile"),
    ("compile-updates", "gpu_compile/*", 1, "gpu-compile"),
    ("stub", "gpu_stub/*", 4, "gpu-compile"),
    ("checkpoints", "scape_gasloc/checkpoint/*", 2, "s3-server"),
    ("commands", "scape_gasloc/commands/*", 2, "gpu-compile ecosystem s3-server"),
    ("distributed", "scape_gasloc/distributed/*", 6, "s3-server"),
    ("train", "scape_gasloc/train/*", 2, "gpu-compile"),
    ("trainer", "scape_gasloc/*", 3, "gpu-compile ecosystem s3-server"),
    ("scripts", "scripts/*", 4, "gpu-compile ecosystem"),
    ("project", "*", 5, "gpu-compile ecosystem s3-server tunix sphinx"),
)
# (name, arguments of make, parts) of what runs in other environments.
ENVIRONMENTS = (
    ("next", "test-next CHOICE=", 2),
    ("next-stub", "test-gpu-stub CHOICE=", 4),
    ("oldest", "test-oldest", 1),
    ("newest", "test-newest", 1),
    ("libraries", "test-libraries", 3),
    ("torch", "test-torch", 1),
)


def list_jobs():
    """Returns the arguments of make and the part of each job, by its name."""
    left, rows = sorted(map(str, Path("tests").rglob("test_*.py"))), []
    for name, patterns, parts, needs in SUITES:
        files = [x for x in left if any(fnmatchcase(x, f"tests/{p}") for p in patterns.split())]
        left = [x for x in left if x not in files]
        if files:
            rows.append((name, ["dev", *needs.split(), "test", "CHOICE=", f"TESTS={' '.join(files)}"], parts))
    rows += [(name, arguments.split(), parts) for name, arguments, parts in ENVIRONMENTS]
    return {
        name + f"-{part}" * (parts > 1): (arguments, f"{part}/{parts}")
        for name, arguments, parts in rows
        for part in range(1, parts + 1)
    }


def results_folder(flags):
    """Names a folder by the contents of all files that git does not ignore, committed or not."""
    if not Path(".git").exists():
        sys.exit("make test-all asks git which files belong to the project. Run git init first.")
    names = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
    digest = hashlib.sha256(flags.encode())
    for name in sorted(filter(os.path.isfile, names.split(b"\0"))):
        digest.update(name + hashlib.sha256(Path(os.fsdecode(name)).read_bytes()).digest())
    return Path(".test-all", digest.hexdigest()[:12])


def run_job(arguments, part, flags, log):
    """Runs a job with its output in `log`, and returns its result."""
    outcomes, began = log.with_suffix(".outcomes").absolute(), time.monotonic()
    outcomes.write_text("")
    options = f"-p tests.job_plugin --part={part} --outcomes={shlex.quote(str(outcomes))} --durations=20"
    command = ["make", *arguments, f"PYTEST_FLAGS={options} {flags}"]
    with log.open("w") as file:
        job = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, process_group=0)
    try:
        code = job.wait(8 * 60 * MINUTES)
    except subprocess.TimeoutExpired:
        code = "timeout"
    finally:
        stop(job)
    tests = {}
    for test, *outcome in map(json.loads, outcomes.read_text().splitlines()):
        if tests.get(test, [""])[0] != "failed":
            tests[test] = outcome
    if code and not any(outcome == "failed" for outcome, _ in tests.values()):
        tests[f"make ended with {code}, {OUTSIDE}"] = ["failed", ""]
    elif not tests:  # a target without pytest, or one that finds no Python for its JAX
        absent = [line for line in log.read_text().splitlines() if "is not tested" in line]
        tests[f"make {arguments[0]}"] = ["skipped", absent[0]] if absent else ["passed", ""]
    return {"minutes": (time.monotonic() - began) / 60, "tests": tests}


def is_done(result):
    """Returns whether a job has a result. One that failed before its tests, as in an installation, is tried again."""
    return result.exists() and not all(x.endswith(OUTSIDE) for x in json.loads(result.read_text())["tests"])


def stop(job):
    """Interrupts a job that still runs, so that its tests end their processes, and kills it if that fails."""
    if job.poll() is None:
        os.killpg(job.pid, signal.SIGINT)
        try:
            job.wait(30)
        except subprocess.TimeoutExpired:
            os.killpg(job.pid, signal.SIGKILL)
            job.wait()


def report(names, folder):
    """Prints the table, and returns whether all these jobs have run without a failure."""
    total, failures, minutes = collections.Counter(), [], 0

    def row(name, counts, minutes, notes):
        cells = "".join(f" {counts[x]:>7} |" for x in ("passed", "failed", "skipped"))
        print(f"| {name:<17} |{cells} {minutes:>7.1f} | {'; '.join(notes)} |")

    print(
        f"\n| {'job':<17} |  passed |  failed | skipped | minutes | reasons for skips |\n" + "|---" * 6 + "|"
    )
    for name in names:
        if not (path := folder / f"{name}.json").exists():
            failures.append(f"NOT RUN {name}")
            continue
        result = json.loads(path.read_text())
        counts = collections.Counter(outcome for outcome, _ in result["tests"].values())
        reasons = collections.Counter(
            why for outcome, why in result["tests"].values() if outcome == "skipped"
        )
        notes = [f"{count}: {' '.join(why.split())}" for why, count in reasons.items()]
        notes += ["(too long: split it in tests/jobs.py)"] * (result["minutes"] > 1.25 * MINUTES)
        row(name, counts, result["minutes"], notes)
        total, minutes = total + counts, minutes + result["minutes"]
        failures += [f"FAILED in {name}: {test}" for test, x in result["tests"].items() if x[0] == "failed"]
    row("total", total, minutes, [])
    print(
        "", *failures, f"The logs are in {folder}. To run jobs again: make test-all JOBS='NAME ...'", sep="\n"
    )
    return not failures


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "jobs", nargs="*", help="names or patterns of jobs to run, even if they have a result"
    )
    parser.add_argument("--flags", default="", help="further flags for pytest")
    parser.add_argument("--list", action="store_true", help="print the names of the jobs as JSON")
    parser.add_argument("--table", action="store_true", help="print the results so far, and run nothing")
    options, jobs = parser.parse_args(arguments), list_jobs()
    if unknown := [x for x in options.jobs if not any(fnmatchcase(name, x) for name in jobs)]:
        parser.error(f"There is no job {unknown[0]}. The jobs are {', '.join(jobs)}.")
    names = [name for name in jobs if any(fnmatchcase(name, x) for x in options.jobs or "*")]
    if options.list:
        print(json.dumps(names))
        return 0
    folder = results_folder(options.flags)
    folder.mkdir(parents=True, exist_ok=True)
    left = [x for x in names if not options.table and (options.jobs or not is_done(folder / f"{x}.json"))]
    for number, name in enumerate(left, 1):
        log = folder / f"{name}.log"
        print(f"job {number} of {len(left)}: {name}, with its output in {log}", flush=True)
        result = run_job(*jobs[name], options.flags, log)
        if results_folder(options.flags) != folder:
            sys.exit(
                f"Files changed while {name} ran, so its result is dropped. Undo that to continue, or start again."
            )
        log.with_suffix(".tmp").write_text(json.dumps(result))
        log.with_suffix(".tmp").replace(log.with_suffix(".json"))
    return int(not report(names, folder))


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_DFL:  # nohup ignores the second
            signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("Interrupted. make test-all continues with the jobs that are left.")
