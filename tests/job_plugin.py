"""Lets pytest run a part of its tests, and append their outcomes to a file. tests/jobs.py loads it."""

import json

import pytest


def pytest_addoption(parser):
    parser.addoption("--part", default="1/1", help="I/N runs every Nth test, from the Ith on")
    parser.addoption("--outcomes", help="file that gets a line of JSON for each outcome")


def pytest_configure(config):
    if not hasattr(config, "workerinput"):  # xdist's workers report to the main process
        config.pluginmanager.register(Recorder(config.getoption("outcomes")))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    part, parts = map(int, config.getoption("part").split("/"))
    items[:] = items[part - 1 :: parts]


class Recorder:
    def __init__(self, path):
        self.path = path

    def record(self, test, outcome, reason):
        with open(self.path, "a", encoding="utf-8") as file:
            print(json.dumps([test, outcome, reason]), file=file)

    def pytest_runtest_logreport(self, report):
        if report.passed and report.when != "call":
            return
        reason = ""
        if hasattr(report, "wasxfail"):
            reason = f"expected to fail: {report.wasxfail}"
        elif report.skipped:
            reason = report.longrepr[2].removeprefix("Skipped: ")
        self.record(report.nodeid, report.outcome, reason)

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session, exitstatus):
        options = session.config.option
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and (options.keyword or options.markexpr):
            session.exitstatus = pytest.ExitCode.OK
            self.record("all", "skipped", "the flags select no test of this job")
