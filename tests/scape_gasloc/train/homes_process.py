"""Runs a case of test_homes.py in namespaces of its own. Its arguments are CASE, FOLDER and flags of the trainer.

Each member leaves its run in FOLDER/NAME, and its output in FOLDER/NAME.txt.
"""

import os
import pathlib
import secrets
import sys
import time

from scape_gasloc.swarm.settings import PASSWORD_VARIABLE
from scripts.bench._chaos.swarm import LOCAL_STEPS, member_flags
from scripts.bench._lib.hosts import start_logged
from scripts.bench._lib.processes import last_step
from tests.scape_gasloc.train.homes import PORT, Homes, enter_namespaces

LISTEN = f"--swarm.listen=0.0.0.0:{PORT}"


class Friends:
    """Members in homes of which only the first forwards a port. Their processes end with the namespaces."""

    def __init__(self, folder, names):
        self.folder, self.homes = folder, Homes(names, names[:1], round_trip_secs=0.1, loss=0.01)
        self.join = f"--swarm.join={self.homes.address(names[0])}:{PORT}"
        self.environment = os.environ | {PASSWORD_VARIABLE: secrets.token_urlsafe()}
        self.members = {}

    def start(self, name, *words):
        command = [*self.homes.at(name), sys.executable, "-m", "scape_gasloc", *words]
        return start_logged(command, pathlib.Path.cwd(), self.environment, self.folder / f"{name}.txt")

    def train(self, rounds, **own_flags):
        common = [
            *member_flags(rounds * LOCAL_STEPS, 0),
            f"--log.every={LOCAL_STEPS}",
            "--checkpoint.every=0",
        ]
        common += ["--swarm.round_secs=2", f"--swarm.wait_for={len(own_flags)}", "--swarm.join_secs=120"]
        for name, flags in own_flags.items():
            identity = f"--run.folder={self.folder / name}", f"--swarm.name={name}"
            self.members[name] = self.start(name, "train", *common, *sys.argv[3:], *flags, *identity)

    def output(self, name):
        return (self.folder / f"{name}.txt").read_text()

    def wait_until(self, condition):
        while not condition():
            for name, process in self.members.items():
                assert not process.poll(), f"{name} failed:\n{self.output(name)[-3000:]}"
            time.sleep(0.2)


def split(folder):
    friends = Friends(folder, ("ada", "bob", "cyd"))
    friends.train(40, ada=[LISTEN], bob=[friends.join], cyd=[friends.join])
    friends.wait_until(lambda: last_step(folder / "cyd") >= 5 * LOCAL_STEPS)
    friends.homes.cut_off = {"cyd"}
    friends.wait_until(
        lambda: "cyd is gone" in friends.output("ada") and "ada is gone" in friends.output("cyd")
    )
    time.sleep(15)
    friends.homes.cut_off = set()
    return friends


def closed_ports(folder):
    friends = Friends(folder, ("ada", "bob", "cyd"))
    friends.train(25, ada=[LISTEN], bob=[LISTEN, friends.join], cyd=[LISTEN, friends.join])
    return friends


def relay(folder):
    friends = Friends(folder, ("server", "ada", "bob"))
    friends.start("server", "swarm", f"0.0.0.0:{PORT}", "--relay")
    friends.train(10, ada=[friends.join], bob=[friends.join])
    return friends


if __name__ == "__main__":
    enter_namespaces()
    case = {x.__name__: x for x in (split, closed_ports, relay)}[sys.argv[1]]
    friends = case(pathlib.Path(sys.argv[2]))
    friends.wait_until(lambda: all(process.poll() == 0 for process in friends.members.values()))
