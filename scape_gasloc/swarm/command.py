"""Shows the members of a running swarm, exports their mean model, or relays their messages. It trains nothing.

    scape-gasloc swarm 127.0.0.1:7447
    scape-gasloc swarm 127.0.0.1:7447 --export exported
    scape-gasloc swarm 0.0.0.0:7447 --relay --password-file password.txt

In a terminal the table stays live until Ctrl-C; elsewhere it is printed once. The export has Hugging Face's format. For it
each member sends its parameters at the end of its round, 4 bytes each.
"""

import contextlib
import dataclasses
import time
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import jax
import tyro
from rich.live import Live
from rich.table import Table

import gasloc_jax
from gasloc_jax.swarm import Access, relay
from scape_gasloc import models
from scape_gasloc._terminal import console_on
from scape_gasloc.commands._cli import run
from scape_gasloc.commands.export_hf import check_out, write
from scape_gasloc.config import Config, update
from scape_gasloc.data.tokenizer import KEPT_FOLDER, get_tokenizer
from scape_gasloc.evaluate.trained import Trained, origin_in, shorten
from scape_gasloc.swarm import status
from scape_gasloc.swarm.settings import read_password


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Selects the swarm and what to do with it."""

    in_buckets: ClassVar[tuple[str, ...]] = ("export",)

    address: Annotated[str, tyro.conf.Positional]
    """HOST:PORT of a relay, or of any member that listens."""
    password_file: Path | None = None
    """File with the swarm's password. The default is the variable SWARM_PASSWORD, if it is set."""
    certificates: Path | None = None
    """Folder with authority.pem, certificate.pem and key.pem."""
    relay: bool = False
    """Listen at the address, and pass on the messages of members that cannot reach each other."""
    once: bool = False
    """Print the table once, also in a terminal."""
    export: Path | None = None
    """Folder for the mean model. It replaces an earlier export from the same address, but no other model."""
    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the exported numbers."""
    tokenizer: str = ""
    """Name or folder of the swarm's tokenizer, for the export. Needed unless that is bytes. For a swarm that fine-tunes a
    model, name that model: the export then keeps its chat template and stop tokens."""


def main(settings: Settings) -> None:
    """Runs a relay, exports the swarm's mean model, or shows a table of its members."""
    jax.config.update("jax_platforms", "cpu")  # a member on this machine may hold all memory of its GPU
    if settings.relay:
        return be_relay(settings)
    if settings.export is not None:
        check_out(settings.export, "--export", settings.address)
    secret, console = read_password(settings.password_file), console_on(highlight=False)
    with gasloc_jax.Onlooker(settings.address, password=secret, certificates=settings.certificates) as swarm:

        def table() -> Table:
            result = status.table(list(map(status.as_record, swarm.members())))
            result.caption = None if result.rows else f"no member answers at {settings.address}"
            return result

        if settings.export is not None:
            write(mean_model(swarm, settings.tokenizer), settings.export, settings.dtype, settings.address)
        elif settings.once or not console.is_terminal:
            console.width = console.width if console.is_terminal else 200  # a row stays one line of a log
            console.print(table())
        else:
            with contextlib.suppress(KeyboardInterrupt), Live(console=console, get_renderable=table):
                while True:
                    time.sleep(3600)  # `Live` refreshes the table from its own thread.


def be_relay(settings: Settings) -> None:
    """Relays messages between swarm members until Ctrl-C."""
    if settings.export is not None or settings.once:
        raise ValueError("--relay cannot be combined with --export or --once. Run those as a second command.")
    access = Access(read_password(settings.password_file), settings.certificates)
    reported = 0
    with relay(access, settings.address) as connections, contextlib.suppress(KeyboardInterrupt):
        print(
            f"relaying at {settings.address}; members give this machine's address to --swarm.join", flush=True
        )
        while True:
            time.sleep(1)
            count = connections()
            if count != reported:
                reported = count
                print(f"{time.strftime('%H:%M:%S')}  connections: {reported}", flush=True)


def mean_model(swarm: gasloc_jax.Onlooker, tokenizer: str) -> Trained:
    """Fetches the mean of the members' models."""
    about = swarm.about()
    if not isinstance(about, dict) or "model" not in about:
        raise ValueError(
            "this swarm runs a custom training loop, so its model cannot be exported here. Fetch its parameters by "
            "gasloc_jax.Onlooker.mean_params."
        )
    config = update(Config(), {"model": about["model"], "data.length": about.get("length", 1)})
    model = config.model.build()
    wanted = about.get("tokenizer")
    loaded = get_tokenizer(tokenizer or "byte")
    if loaded.name != wanted:
        raise ValueError(
            f"--tokenizer must be the swarm's, {wanted!r}, got {loaded.name!r}. Name it, or the folder {KEPT_FOLDER} of a "
            "member's run."
        )
    params, senders = swarm.mean_params(models.abstract_params(model))
    if "length" in about:  # A model from scratch has learned no positions beyond it.
        model, params = shorten(model, params, config.data.length)
    description = f"the mean of {', '.join(x.name for x in senders)} in round {max(x.round for x in senders)}"
    return Trained(model, params, loaded, description, origin=origin_in(tokenizer) if tokenizer else None)


def command() -> None:
    run(main, Settings, __doc__)
