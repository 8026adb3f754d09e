"""A pickle names the module of each class in it. This lets it find those whose private module has moved since."""

import sys
import types
from collections.abc import Iterable
from typing import Any


def found_by_pickle(package: str, earlier_modules: str, things: Iterable[Any]) -> None:
    """Makes the classes among `things` attributes of each of these modules, which are named with blanks between them."""
    classes = {thing.__name__: thing for thing in things if isinstance(thing, type)}
    for name in earlier_modules.split():
        module = f"{package}.{name}"
        vars(sys.modules.setdefault(module, types.ModuleType(module))).update(classes)
