"""Computes in closed form the bytes that a worker sends in a SCAPE step."""

import dataclasses
from typing import Any

from _scape_common.typing import Params
from scape_jax._core.wire import (
    WireBytes,
    register_wire_bytes,
)
from scape_jax._scape.compensated import exchange as compensated
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.paper import wire as paper


@register_wire_bytes("scape")
def _wire_bytes(params: Params, num_workers: int, step: int | None, **options: Any) -> WireBytes:
    names = {field.name for field in dataclasses.fields(ScapeOptions)}
    opts = ScapeOptions(**{name: x for name, x in options.items() if name in names})
    return scape_bytes(opts, params, num_workers=num_workers, step=step)


def scape_bytes(
    opts: ScapeOptions, params: Params, *, num_workers: int, step: int | None = None
) -> WireBytes:
    """Returns the bytes of values and masks that a worker sends in SCAPE's step number `step`."""
    rule = compensated if opts.compensates else paper
    return rule.sent_bytes(opts, params, num_workers=num_workers, step=step)
