"""Lists what users can rely on in a script: its flags, their choices, and its public module names."""

import ast
import dataclasses
import importlib
import typing
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType


def import_script(path: str) -> ModuleType:
    """Imports a script by its path from the project's root."""
    return importlib.import_module(path.removesuffix(".py").replace("/", "."))


def script_interface(root: Path, path: str) -> list[str]:
    """Returns entries such as "main", "--parts" and "--parts=step" for the script at `root / path`."""
    tree = ast.parse((root / path).read_text(encoding="utf-8"))
    module = import_script(path)
    defined = {node.name for node in tree.body if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    names = {name for name in vars(module) if name in defined or name.isupper()} - {"TYPE_CHECKING"}
    entries = {name for name in names if not name.startswith("_")}
    entries.update(_argparse_flags(ast.parse(Path(module.__file__ or "").read_text(encoding="utf-8"))))
    entries.update(_dataclass_flags(getattr(module, "Settings", None)))
    return sorted(entries)


def _argparse_flags(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "add_argument":
            words = (str(word.value) for word in node.args if isinstance(word, ast.Constant))
            yield from (word for word in words if word.startswith("-"))


def _dataclass_flags(settings: object) -> Iterator[str]:
    """Yields the flags that tyro makes of a dataclass, with the choices that their types and defaults list."""
    if not dataclasses.is_dataclass(settings):
        return
    hints = typing.get_type_hints(settings)
    for field in dataclasses.fields(settings):
        flag = f"--{field.name.replace('_', '-')}"
        defaults = field.default if isinstance(field.default, tuple) else ()
        choices = (*_literal_values(hints[field.name]), *defaults, *field.metadata.get("choices", ()))
        yield flag
        yield from (f"{flag}={choice}" for choice in choices if isinstance(choice, str))


def _literal_values(hint: object) -> Iterator[object]:
    for argument in typing.get_args(hint):
        yield from [argument] if typing.get_origin(hint) is typing.Literal else _literal_values(argument)
