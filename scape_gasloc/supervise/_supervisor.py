"""Starts this host's trainer for each group that it is elected into, until the run ends."""

import contextlib
import dataclasses
import signal
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any

from scape_gasloc._broken_pipe import SIGPIPE
from scape_gasloc._files import Place
from scape_gasloc.checkpoint._checkpoints import CHECKPOINT_FOLDER
from scape_gasloc.checkpoint._common_step import Save, newest_save
from scape_gasloc.distributed._peers import EXIT_CODE
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.supervise._election import (
    REGROUP_PORT,
    Group,
    Status,
    Statuses,
    connected_with,
    deserters,
    next_group,
)
from scape_gasloc.supervise._roster import PERIOD_SECS, Roster
from scape_gasloc.supervise._trainer import Trainer
from scape_gasloc.train import NOT_WRITTEN

# Exit codes: finished, diverged, Ctrl-C and a closed output.
_ENDS_RUN = (0, 1, 128 + signal.SIGINT, 128 + SIGPIPE)
_REFUSES = (2, NOT_WRITTEN)  # exit codes: settings, data or memory, and the folder
_GATHER_SECS = 10.0  # that a new supervisor waits for all hosts, although a quorum is there
_LAST_WORDS_SECS = 10.0  # for a trainer to find the error at which another one has ended
_STANDBY_SECS = 15.0  # after a trainer's start, which the imports of the next one would slow down
_REGROUP_SECS = 3 * PERIOD_SECS  # for the others to hear and obey a request to regroup
_LOOK_SECS, _REMIND_SECS = 1.0, 60.0
# Starts in a row that save nothing, and the growth of the pause between them. They outlast a lost host's lock on NFS.
_MAX_FAILURES, _PAUSE_SECS = 7, 5.0


class Supervisor:
    """Supervises the trainers of host `me`. `arguments(resumes)` returns theirs, without those of the process group."""

    def __init__(
        self, addresses: Sequence[str], me: int, folder: Place, arguments: Callable[[bool], list[str]]
    ):
        self._addresses, self._me, self._folder, self._arguments = addresses, me, folder, arguments
        self._port = _reserve_port()
        has_run, save = self._read_folder()
        self._roster = Roster(addresses, me, str(folder), Status(self._port.getsockname()[1], has_run, save))
        self._gather_until = time.monotonic() + _GATHER_SECS
        self._trainer: Trainer | None = None
        self._standby: Trainer | None = None  # the next trainer, which imports its modules ahead of time
        self._last_seen_save: Save | None = None  # the newest checkpoint while a host waits to join
        self._read_at = 0.0  # when that was read
        self._signal = 0
        self._others_code: int | None = None  # with which the run has ended on another host

    def run(self) -> int:
        """Returns the exit code. SIGTERM takes only this host out of the run, and Ctrl-C stops all."""
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._on_signal)
        try:
            return self._train_with_each_group()
        finally:
            for trainer in filter(None, (self._trainer, self._standby)):
                trainer.end()

    def _on_signal(self, number: int, frame: object) -> None:
        self._signal = number
        if self._trainer is not None:
            self._trainer.send_signal(number)

    def _train_with_each_group(self) -> int:
        """Trains with one group after another, until the run ends or too many starts in a row save nothing."""
        # `failures` counts the starts in a row with the same hosts that have saved nothing.
        last_hosts, failures, has_saved = set[int](), 0, False
        while group := self._await_group(pause_secs=failures * _PAUSE_SECS):
            _, save_before = self._reread_folder()  # A shared folder may have changed while this host waited.
            code = self._train(group)
            if code in _ENDS_RUN:
                self._announce(exit_code=code)
                time.sleep(_LOOK_SECS)  # so that the others hear of it
                return code
            self._become_idle()
            made_progress = self._roster.own.save != save_before
            has_saved |= made_progress
            # A refusal before any progress is final. After progress, the fault may be another host's, so it tries again.
            if code in _REFUSES and not has_saved:
                return code
            failures = 0 if made_progress or last_hosts != set(group.hosts) else failures + 1
            last_hosts = set(group.hosts)
            if failures == _MAX_FAILURES:
                self._say(f"giving up, since the last {failures} starts have saved nothing")
                return code if code > 0 else EXIT_CODE  # A killed trainer has a negative code.
        if self._others_code is None:
            return 128 + self._signal
        self._say("the run has ended on the other hosts")
        return self._others_code

    def _await_group(self, pause_secs: float) -> Group | None:
        """Waits until this host is elected, or returns None once it is stopped or the run has ended."""
        total, began = len(self._addresses), time.monotonic()
        reminder = began + _GATHER_SECS + _LOOK_SECS  # just after a quorum would have started
        while not self._is_ending():
            self._ensure_standby()
            statuses, now = self._roster.statuses(), time.monotonic()
            self._refuse_fork(statuses)
            group = next_group(self._me, statuses, total)
            has_started_elsewhere = any(status.group for status in statuses.values())
            ready_at = began + pause_secs
            if group and len(group.hosts) < total:  # The missing hosts may still be starting.
                ready_at = max(ready_at, self._gather_until)
            if group and (has_started_elsewhere or now >= ready_at):
                return group
            if now >= reminder:
                reminder = now + _REMIND_SECS
                self._say(self._why_idle())
            time.sleep(PERIOD_SECS)
        return None

    def _refuse_fork(self, statuses: Statuses) -> None:
        """Raises ValueError if this host's checkpoints and another's have diverged, as after a manual resume of one copy."""
        own = statuses[self._me].save
        for host, status in statuses.items():
            if own.has_forked_from(status.save):
                raise ValueError(
                    f"{self._folder} has two histories: it went on to step {own.step} here, and to step "
                    f"{status.save.step} or further on {self._names([host])}. Nothing was changed. Stop the host "
                    "whose steps you give up, move its folder away, and start the command on both."
                )

    def _why_idle(self) -> str:
        statuses = self._roster.statuses()
        if any(status.group for status in statuses.values()):
            return "waiting to join the others at their next checkpoint"
        lost = (
            f"{self._names([host])}: {why}"
            for host, why in self._roster.problems.items()
            if host not in statuses
        )
        needs = (
            "A new run needs all of them, and a resumed one a majority, or half with the first of --hosts. If that one "
            "will stay down, name another first"
        )
        return f"waiting for more hosts. {'. '.join([needs, *lost])}."

    def _train(self, group: Group) -> int:
        """Runs a trainer until it exits or the group changes, and returns its exit code."""
        trainer = self._start_trainer(group)
        began = last_complete_at = time.monotonic()
        while trainer.poll() is None:
            time.sleep(PERIOD_SECS)
            statuses, now = self._roster.statuses(), time.monotonic()
            # When the run ends, hosts leave one by one, and each trainer may finish by itself.
            departed = [] if self._is_ending() else deserters(group, statuses)
            if unreachable := [host for host in departed if host not in statuses]:
                self._say(f"lost {self._names(unreachable)}")
                break
            if any(statuses[host].is_regrouping for host in departed):
                break
            # If another host's trainer has ended, this one gets some time to report the same error.
            if not departed:
                last_complete_at = now
            elif now >= last_complete_at + _LAST_WORDS_SECS:
                break
            if self._me == group.hosts[0]:
                newcomers = self._poll_for_newcomers(group, statuses)
                if newcomers:
                    self._ask_to_regroup(trainer)
                    break
            if now >= began + _STANDBY_SECS:
                self._ensure_standby()
        trainer.end()
        return trainer.returncode

    def _ask_to_regroup(self, trainer: Trainer) -> None:
        """Makes the other hosts end their trainers, before this one's is ended."""
        # Stopped, it keeps its connections, so that the others end without reporting a loss.
        trainer.send_signal(signal.SIGSTOP)
        self._announce(port=REGROUP_PORT)
        time.sleep(_REGROUP_SECS)

    def _ensure_standby(self) -> None:
        if self._standby is None:
            self._standby = Trainer(self._addresses[0])

    def _poll_for_newcomers(self, group: Group, statuses: Statuses) -> list[int]:
        """Returns the hosts that wait to join, and prints them, if the group should restart now. Otherwise returns [].

        It should restart right after a checkpoint, so that few steps are lost.
        """
        waiting = connected_with(group.hosts, statuses)[len(group.hosts) :]
        if not waiting:  # Listing a bucket costs money, so the folder is read only while a host waits.
            self._last_seen_save = None
            return []
        save = self._poll_for_new_save()
        if save is None or save.is_final:
            return []
        if self._is_ending() or deserters(group, statuses):  # The group is about to end anyway.
            return []
        self._say(f"restarting from step {save.step}, to take in {self._names(waiting)}")
        return waiting

    def _poll_for_new_save(self) -> Save | None:
        """Returns the newest checkpoint if it has changed since the last look, or None. It looks once in `_LOOK_SECS`."""
        if time.monotonic() < self._read_at + _LOOK_SECS:
            return None
        self._read_at, before = time.monotonic(), self._last_seen_save
        with contextlib.suppress(OSError):  # The next poll tries again.
            self._last_seen_save = newest_save(self._folder / CHECKPOINT_FOLDER)
        return None if before in (None, self._last_seen_save) else self._last_seen_save

    def _start_trainer(self, group: Group) -> Trainer:
        """Announces the group, and gives the standby trainer the arguments with which it joins that."""
        self._announce(group=group)
        self._last_seen_save = None
        self._say(f"training on {self._names(group.hosts)}. The first of them prints the progress.")
        flags = ["--processes", str(len(group.hosts))]
        if len(group.hosts) > 1:
            coordinator = f"{self._addresses[group.hosts[0]].rpartition(':')[0]}:{group.ports[0]}"
            flags += ["--coordinator", coordinator, "--process", str(group.hosts.index(self._me))]
        assert self._standby is not None
        self._trainer, self._standby = self._standby, None
        members = [host in group.hosts for host in range(len(self._addresses))]
        self._trainer.begin([*self._arguments(group.resumes), *flags], members)
        return self._trainer

    def _is_ending(self) -> bool:
        """Returns whether this host was told to stop, or the run has ended elsewhere, whose exit code it then notes."""
        for status in self._roster.statuses().values():
            if status.exit_code is not None:
                self._others_code = status.exit_code
        return bool(self._signal) or self._others_code is not None

    def _become_idle(self) -> None:
        with self._port:  # until the new one is taken, so that the two differ
            self._port = _reserve_port()
        has_run, save = self._reread_folder()
        self._announce(port=self._port.getsockname()[1], has_run=has_run, save=save, group=None)

    def _reread_folder(self) -> tuple[bool, Save]:
        try:
            return self._read_folder()
        except OSError:  # as in a bucket's outage, which the next trainer reports
            return self._roster.own.has_run, self._roster.own.save

    def _read_folder(self) -> tuple[bool, Save]:
        return (self._folder / CONFIG_FILE).is_file(), newest_save(self._folder / CHECKPOINT_FOLDER)

    def _announce(self, **changes: Any) -> None:
        self._roster.own = dataclasses.replace(self._roster.own, **changes)

    def _names(self, hosts: Sequence[int]) -> str:
        return ", ".join(self._addresses[host] for host in hosts)

    def _say(self, text: str) -> None:
        with contextlib.suppress(OSError):  # the output may be a closed pipe or a full disk
            print(f"{time.strftime('%F %T')} {self._names([self._me])}: {text}", flush=True)


def _reserve_port() -> socket.socket:
    """Binds a free port without listening. No connection of this host takes it then, but a trainer may listen there."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    return holder
