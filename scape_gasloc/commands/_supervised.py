"""Reads `--hosts`, and turns the other arguments of `train` into those of each trainer that the supervisor starts."""

import argparse
import socket
from collections.abc import Callable, Sequence

from _scape_common.hosts.group import require_address
from _scape_common.hosts.sockets import split_address
from scape_gasloc._files import Place, place
from scape_gasloc.config import Config
from scape_gasloc.evaluate import trained
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.supervise import Supervisor

_EXAMPLE = "--hosts FIRST:12345 SECOND:12345"


def is_asked_for(arguments: list[str]) -> bool:
    flags = {word.partition("=")[0] for word in arguments}
    asks_for_help = "-h" in flags or "--help" in flags
    return "--hosts" in flags and not asks_for_help


def supervise(arguments: list[str], parse: Callable[[list[str]], Config]) -> int:
    """Trains on --hosts until the run ends, and returns the exit code. `parse` returns the settings of a new run."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, prog="scape-gasloc train")
    parser.add_argument("--hosts", nargs="*")
    parser.add_argument("--process", type=int)
    parser.add_argument("--start-timeout")
    parser.add_argument("--resume", nargs="?", const="")
    parser.add_argument("--coordinator")
    parser.add_argument("--processes")
    parser.add_argument("--config")
    parser.add_argument("--run.folder", dest="folder")
    given, other_flags = parser.parse_known_args(arguments)
    if given.coordinator or given.processes:
        raise ValueError("--hosts replaces --coordinator and --processes. Leave these out.")
    addresses = read_addresses(given.hosts)
    new_run_flags = ["--config", given.config] if given.config else []
    if given.folder:
        new_run_flags += ["--run.folder", given.folder]
    if given.resume is None:
        folder = _new_folder(parse([*new_run_flags, *other_flags]))
    else:
        folder = _resumed_folder(given.resume, new_run_flags)
    if given.start_timeout:  # It is for the trainers, but `parse` would not know it.
        other_flags += ["--start-timeout", given.start_timeout]

    def arguments_of_trainer(resumes: bool) -> list[str]:
        start = ["--resume", str(folder)] if resumes or given.resume else new_run_flags
        return [*start, *other_flags]

    return Supervisor(addresses, _own_index(addresses, given.process), folder, arguments_of_trainer).run()


def read_addresses(words: Sequence[str]) -> list[str]:
    """Returns the addresses that the words of --hosts give."""
    addresses = " ".join(words).replace(",", " ").split()
    if len(addresses) < 2 or len(set(addresses)) < len(addresses):
        raise ValueError(
            f"--hosts needs two or more different addresses, got {' '.join(words) or 'none'}: {_EXAMPLE}"
        )
    for address in addresses:
        require_address(address, "each of --hosts must be a host and a free port of it")
    return addresses


def _own_index(addresses: list[str], given: int | None) -> int:
    """Returns this host's place in --hosts: --process if it is `given`, and else that of the only local address."""
    found = [given] if given is not None else [i for i, address in enumerate(addresses) if _is_local(address)]
    if len(found) != 1 or found[0] not in range(len(addresses)):
        raise ValueError(
            f"say which of --hosts this one is, by --process and a number from 0 to {len(addresses) - 1}."
        )
    return found[0]


def _is_local(address: str) -> bool:
    """Returns whether the address is one of this machine's, which are the only ones that it can listen on."""
    host, _ = split_address(address)
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        return False
    return True


def _new_folder(config: Config) -> Place:
    """Returns the folder of a run that the command would start, or raises ValueError if --hosts cannot supervise it."""
    if config._has_other_runs:
        raise ValueError("the other members go on without a lost one by themselves. Leave out --hosts.")
    if not config.run.folder:
        raise ValueError("--hosts needs a --run.folder, in which a host that returns finds its run.")
    folder, name = place(config.run.folder), config.run.name
    # The command continues the run that it finds there, with the settings stored in it.
    if (folder / CONFIG_FILE).is_file():
        stored = Config.load(folder / CONFIG_FILE).run.name
        if stored != name:
            raise ValueError(
                f"{folder} holds a run of {stored}, but this command is for {name}. Name another --run.folder."
            )
    return folder


def _resumed_folder(resume: str, new_run_flags: list[str]) -> Place:
    """Returns the folder that --resume names. Refuses a rewind or a branch, which a returning host would repeat."""
    if resume and not new_run_flags:
        folder, step = trained._run_and_step(resume)
        if step is None:
            return folder
    raise ValueError(
        "with --hosts, --resume takes a run's folder, and no step, --config or --run.folder. To rewind or branch the "
        "run, do that without --hosts, stop it after its first step, and then resume it with --hosts."
    )
