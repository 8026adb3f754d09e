"""Several hosts on one Linux machine. XLA tells hosts apart by their boot ids, so each gets its own by a mount."""

import dataclasses
import functools
import pathlib
import secrets
import subprocess
import uuid
from collections.abc import Mapping, Sequence

_SECRET = secrets.token_urlsafe()  # the hosts share no home folder
_UNSHARE = ("unshare", "--map-root-user", "--mount", "--uts")
_ENTER = """
mount --bind "$HOME/boot_id" /proc/sys/kernel/random/boot_id
mount --bind "$HOME/hosts" /etc/hosts
hostname "$0"
exec "$@"
"""
NEEDS = "hosts need Linux, and root or the permission to make user namespaces"


@functools.cache
def can_be_made() -> bool:
    bind = ["mount", "--bind", "/proc/sys/kernel/random/uuid", "/proc/sys/kernel/random/boot_id"]
    try:
        return subprocess.run([*_UNSHARE, *bind], capture_output=True).returncode == 0
    except OSError:
        return False


@dataclasses.dataclass(frozen=True)
class Host:
    """A boot id, name, home folder, cache and temporary folder for one process.

    Attributes:
      home: its folder, whose name is the host's.
      shared: its working folder; by default the home folder, so that it shares nothing.
      variables: further ones for its environment.
      outside, inside: commands that start the host, and the process in it.
    """

    home: pathlib.Path
    shared: pathlib.Path | None = None
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    outside: Sequence[str] = ()
    inside: Sequence[str] = ()

    def start(
        self, command: Sequence[str], environment: Mapping[str, str], log: pathlib.Path
    ) -> subprocess.Popen:
        home = self.home.absolute()
        (home / "tmp").mkdir(parents=True, exist_ok=True)
        (home / "boot_id").write_text(f"{uuid.uuid4()}\n")
        (home / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {home.name}\n")  # as Debian writes it
        own = {"HOME": str(home), "XDG_CACHE_HOME": str(home / ".cache"), "TMPDIR": str(home / "tmp")}
        own |= {"XDG_CONFIG_HOME": str(home / ".config"), "SCAPE_SECRET": _SECRET}
        entered = [*self.outside, *_UNSHARE, "sh", "-ec", _ENTER, home.name, *self.inside, *command]
        return start_logged(entered, self.shared or home, {**environment, **own, **self.variables}, log)


def start_logged(
    command: Sequence[str], folder: pathlib.Path, environment: Mapping[str, str], log: pathlib.Path
) -> subprocess.Popen:
    """Starts a process in a folder, without input and with all its output in `log`."""
    with log.open("w") as file:
        return subprocess.Popen(
            command,
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
        )
