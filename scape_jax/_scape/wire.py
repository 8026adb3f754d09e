"""Computes in closed form the bytes that a worker sends in a SCAPE step."""

import dataclasses
from typing import Any

from _scape_common.typing import Params
from scape_jax._core.wire import WireBytes
from scape_jax._scape.compensated import exchange as compensated
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.paper import wire as paper


def bytes_for_options(params: Params, num_workers: int, step: int | None = None, **options: Any) -> WireBytes:
    """Returns `scape_bytes` for arguments of `scape`, of which it ignores those that are no `ScapeOptions`."""
    names = {field.name for field in dataclasses.fields(ScapeOptions)}
    opts = ScapeOptions(**{name: x for name, x in options.items() if name in names})
    return scape_bytes(opts, params, num_workers=num_workers, step=step)


def scape_bytes(
    opts: ScapeOptions, params: Params, *, num_workers: int, step: int | None = None
) -> WireBytes:
    """Returns the bytes of values and masks that a worker sends in SCAPE's step number `step`."""
    rule = compensated if opts.compensates else paper
    return rule.sent_bytes(opts, params, num_workers=num_workers, step=step)
