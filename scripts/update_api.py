"""Writes docs/api.md: every public name of the libraries, with the first sentence of its docstring.

python scripts/update_api.py
"""

import inspect
import re
from pathlib import Path
from types import ModuleType

import gasloc_jax
import scape_jax
from scape_gasloc import models

PAGE = Path(__file__).resolve().parents[1] / "docs" / "api.md"
PACKAGES = {
    scape_jax: "Optimizers that exchange in every step, and the step that runs them.",
    gasloc_jax: "Optimizers that exchange after rounds of local steps, and the round that runs them.",
    models: "Decoders to train with either, as modules and as functions of their parameters.",
}
# These have no docstring.
VALUES = {
    "STATIC_ARGS": "The arguments that `optax.inject_hyperparams` must leave alone: `static_args=` those that you set.",
    "PRESETS": "The names that `preset` takes.",
    "Config": "`GPTConfig` or `LlamaConfig`.",
}


def sentence(name: str, thing: object) -> str:
    """The first sentence of its docstring."""
    text = VALUES.get(name) or inspect.getdoc(thing) or ""
    paragraph = " ".join(text.split("\n\n")[0].split()).replace("``", "`").replace("|", "\\|")
    return re.split(r"(?<=\.) (?=[A-Z`])", paragraph)[0].rstrip(":")


def section(package: ModuleType, about: str) -> str:
    rows = [f"| `{name}` | {sentence(name, getattr(package, name))} |" for name in package.__all__]
    return "\n".join([f"## {package.__name__}", "", about, "", "| name | what it is |", "|---|---|", *rows])


def page() -> str:
    head = (
        "# Public names\n\n`help(NAME)` in Python shows the arguments and an example of each. "
        "`python scripts/update_api.py` makes this page from the\ndocstrings. "
        "[own-loop.md](own-loop.md) shows the names at work."
    )
    return "\n\n".join([head, *(section(*item) for item in PACKAGES.items())]) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
