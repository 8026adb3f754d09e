"""The Sphinx extension that adds to the pages what nobody writes by hand: the navigation and the reference."""

import ast
import dataclasses
import importlib.util
import inspect
import itertools
import os
import re
import subprocess
import sys
import tempfile
import typing
from pathlib import Path

from sphinx.application import Sphinx

import scape_jax
from scape_gasloc._shell_commands import NAMES
from scape_gasloc.config import Config

# They have no docstrings.
CONSTANTS = {
    "STATIC_ARGS": "The arguments that, if you set them, belong in the ``static_args`` of `optax.inject_hyperparams`.",
    "PRESETS": "The names that `preset` accepts.",
    "Config": "Either `GPTConfig` or `LlamaConfig`.",
}


def navigation(index: str) -> str:
    """A hidden table of contents for each list of links in the index."""
    trees = []
    for section in index.split("\n## ")[1:]:
        caption = section.splitlines()[0]
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.\w+\)", section, re.MULTILINE)
        entries = "".join(f"{title} <{page}>\n" for title, page in links)
        trees.append(f"```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```")
    return "\n\n".join(trees)


def api(package: str) -> str:
    """The public functions, classes and constants, each kind as a summary and then in full."""
    module = importlib.import_module(package)
    kinds: dict[str, list[str]] = {"function": [], "class": [], "data": []}
    for name in module.__all__:
        thing = inspect.unwrap(getattr(module, name))
        kinds["class" if inspect.isclass(thing) else "function" if inspect.isfunction(thing) else "data"] += [
            name
        ]
    functions, classes, constants = kinds.values()
    plain = f".. automodule:: {package}.plain\n   :members:"
    sections = {
        "Functions": _summary(functions) + "".join(f".. autofunction:: {name}\n" for name in functions),
        "Classes": _summary(classes)
        + "".join(_class(package, name, getattr(module, name)) for name in classes),
        "Constants": "".join(
            f".. py:data:: {n}\n   :value: {getattr(module, n)!r}\n\n   {CONSTANTS[n]}\n\n" for n in constants
        ),
        "Readable forms": plain if importlib.util.find_spec(f"{package}.plain") else "",
    }
    return "\n\n".join(
        f"## {title}\n\n```{{eval-rst}}\n.. currentmodule:: {package}\n\n{text}\n```"
        for title, text in sections.items()
        if text
    )


def _summary(names: list[str]) -> str:
    return ".. autosummary::\n   :nosignatures:\n\n" + "".join(f"   {name}\n" for name in names) + "\n"


def _class(package: str, name: str, cls: type) -> str:
    if package != "scape_jax" and cls is getattr(scape_jax, name, None):  # Sphinx describes a class only once
        return f".. py:class:: {name}\n\n   The same as `scape_jax.{name}`.\n\n"
    # A named tuple's docstring describes its fields. As members they would only say "Alias for field number 0".
    fields = f"   :exclude-members: {', '.join(cls._fields)}\n" if hasattr(cls, "_fields") else ""
    return f".. autoclass:: {name}\n   :members:\n   :special-members: __call__\n{fields}\n"


def settings() -> str:
    """A table for each section: the flag, its default, and the string below its field."""
    lines = []
    for section in dataclasses.fields(Config):
        defaults = getattr(Config(), section.name)
        cls = type(defaults)
        body = ast.parse(inspect.getsource(cls)).body[0].body
        meanings = {
            field.target.id: " ".join(below.value.value.split())
            for field, below in itertools.pairwise(body)
            if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr)
        }
        lines += [
            "",
            f"## {section.name}",
            "",
            inspect.getdoc(cls),
            "",
            "| flag | default | meaning |",
            "|---|---|---|",
        ]
        for field in dataclasses.fields(cls):
            value, hint = getattr(defaults, field.name), typing.get_type_hints(cls)[field.name]
            default = " ".join(map(str, value)) if isinstance(value, tuple) else str(value)
            choices = ", ".join(f"`{choice}`" for choice in _choices(hint))
            meaning = re.sub(r"([|*<$])", r"\\\1", meanings[field.name]) + (choices and f" One of {choices}.")
            lines.append(f"| `--{section.name}.{field.name}` | {default and f'`{default}`'} | {meaning} |")
    return "\n".join(lines)


def _choices(hint: object) -> list[object]:
    if typing.get_origin(hint) is typing.Literal:
        return list(typing.get_args(hint))
    return [choice for part in typing.get_args(hint) for choice in _choices(part)]


def commands() -> str:
    """What --help prints outside the checkout, where it spells the commands as an installed package does."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = os.environ | {"PATH": path, "COLUMNS": "100", "NO_COLOR": "1", "PYTHONIOENCODING": "utf-8"}
    sections = []
    with tempfile.TemporaryDirectory() as folder:
        for name in NAMES.values():
            command = [sys.executable, "-m", "scape_gasloc", name, "--help"]
            text = subprocess.check_output(command, cwd=folder, env=variables, encoding="utf-8")
            text = text.partition("╭─ run options")[0]  # the settings have their own page
            sections.append(f"## {name}\n\n```text\n{text}```")
    return "\n\n".join(sections)


def complete(app: Sphinx, page: str, source: list[str]) -> None:
    """Appends a page's generated part, in place of the paragraph that announces it to readers of the Markdown."""
    parts = {
        "docs/index": lambda: navigation(source[0]),
        "docs/reference/scape_jax": lambda: api("scape_jax"),
        "docs/reference/gasloc_jax": lambda: api("gasloc_jax"),
        "docs/reference/models": lambda: api("scape_gasloc.models"),
        "docs/reference/settings": settings,
        "docs/reference/commands": commands,
    }
    if page in parts:
        source[0] = source[0].partition("`make docs` generates")[0] + "\n" + parts[page]()


def from_plain_text(
    app: Sphinx, kind: str, name: str, thing: object, options: object, lines: list[str]
) -> None:
    """Docstrings are written for help(): their * and | are no markup, and an indented block of the text is verbatim."""
    blocks, in_section = [], False
    for block in "\n".join(lines).split("\n\n"):
        if not block.startswith(" "):
            in_section = bool(re.match(r"[A-Z]\w+:\n", block))
        if block.startswith(" ") and not in_section:
            block = f"::\n\n{block}"
        elif ">>>" not in block and ".. math::" not in block:
            block = re.sub(
                r"(`+).*?\1|[*|]",
                lambda found: found[0] if found[1] else f"\\{found[0]}",
                block,
                flags=re.DOTALL,
            )
        blocks.append(block)
    lines[:] = "\n\n".join(blocks).split("\n")


def add_entrance(app: Sphinx, error: Exception | None) -> None:
    redirect = f'<!doctype html><meta http-equiv="refresh" content="0; url={app.config.root_doc}.html">\n'
    Path(app.outdir, "index.html").write_text(redirect, encoding="utf-8")


def setup(app: Sphinx) -> None:
    app.connect("source-read", complete)
    app.setup_extension("sphinx.ext.autodoc")
    app.connect("autodoc-process-docstring", from_plain_text, priority=400)  # before napoleon
    app.connect("build-finished", add_entrance)
