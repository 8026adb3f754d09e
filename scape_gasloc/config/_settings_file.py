"""Reads settings from .json and .yaml files as people save them: with a byte-order mark, comments or tabs."""

import json
import re
from pathlib import Path
from typing import Any

import json5
import yaml

from scape_gasloc._files import Place, place
from scape_gasloc.migrations import StoredSettings, migrate_settings

_MAX_ALIASES = 16  # Aliases of aliases multiply, so that a few lines could fill the memory.
_NO_BREAK = re.compile(r"^[ \xa0]+|:\xa0+", re.MULTILINE)  # the spaces of web pages, where YAML needs blanks


def read_settings(path: str | Place) -> StoredSettings:
    """Reads a .json, .yaml or .yml file, which a user or a run of any release has written."""
    path = place(path)
    if not path.is_file():
        raise ValueError(f"no settings file at {path}. Give --config-file a .json or .yaml file that exists.")
    kind = Path(path.name).suffix.lower()
    if kind not in (".yaml", ".yml", ".json", ".jsonc", ".json5"):
        raise ValueError(f"a settings file must end in .json, .yaml or .yml, got {path}. Rename it.")
    data = path.read_bytes()
    try:
        text = data.decode(json.detect_encoding(data))
        values = _parse_json(text) if "json" in kind else _parse_yaml(text)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} of {path} is not in UTF-8. Save the file in that encoding.") from None
    except (ValueError, yaml.YAMLError, RecursionError) as error:
        # The parsers got a string, and would call the file by these placeholders.
        problem = str(error).replace('in "<unicode string>", ', "in ").replace("<string>:", "line ")
        raise ValueError(f"{path} is not valid {kind[1:].upper()}. Repair it: {problem}") from None
    if not isinstance(values, dict | None):
        raise ValueError(
            f"{path} must hold keys and values, got {type(values).__name__}. Write section: and its keys under it."
        )
    return migrate_settings(values or {}, path)


def _parse_json(text: str) -> Any:
    # json5 leaves the two halves of an escaped emoji apart, and json joins them.
    return json.loads(json.dumps(json5.loads(text, allow_duplicate_keys=False)))


def _parse_yaml(text: str) -> Any:
    """Parses YAML that may have tabs or no-break spaces. Refuses duplicate keys, and too many aliases."""
    text = _NO_BREAK.sub(lambda x: x[0].replace("\xa0", " "), text.replace("\t", "  "))
    if sum(isinstance(x, yaml.AliasEvent) for x in yaml.parse(text)) > _MAX_ALIASES:
        raise ValueError(f"it has more than {_MAX_ALIASES} aliases (*)")
    _require_unique_keys(yaml.compose(text))
    return yaml.safe_load(text)


def _require_unique_keys(node: yaml.Node | None) -> None:
    """Refuses a key that stands twice in a section, of which PyYAML would silently drop the first."""
    if not isinstance(node, yaml.MappingNode):
        return
    lines: dict[str, int] = {}
    for key, value in node.value:
        name, line = str(key.value), key.start_mark.line + 1
        if name in lines:
            raise ValueError(f"{name!r} twice in one section, in lines {lines[name]} and {line}")
        lines[name] = line
        _require_unique_keys(value)
