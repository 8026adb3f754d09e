"""Checks the import order scripts -> scape_gasloc -> {scape_jax, gasloc_jax} -> pallas_kernels -> _scape_common.

Read from the source with `ast`, so an import inside a function or under TYPE_CHECKING counts too.
"""

import ast
import functools
import graphlib
import re
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]

# Package -> the packages of this repository that it may import, besides itself.
MAY_IMPORT = {
    "_scape_common": set(),
    "pallas_kernels": {"_scape_common"},
    "scape_jax": {"pallas_kernels", "_scape_common"},
    "gasloc_jax": {"pallas_kernels", "_scape_common"},
    "scape_gasloc": {"scape_jax", "gasloc_jax", "pallas_kernels", "_scape_common"},
    "scripts": {"scape_gasloc", "scape_jax", "gasloc_jax", "pallas_kernels", "_scape_common"},
}

# The folders of `scape_gasloc`, each above those that it may import; `scape_gasloc` itself holds what all of them use.
ROOMS = (
    "commands", "supervise", "simulate", "train", "evaluate", "prepare", "text", "checkpoint", "data", "report", "config",
    "launch", "distributed", "network", "models",
)  # fmt: skip

# A side product's folder in `scape_gasloc` -> the words that name it, the only files outside that import it, and the only
# further ones that have one of the words.
SIDE_PRODUCTS = {
    "swarm": (
        "swarm",
        "config/_config.py train/_build.py report/_panels.py commands/plan.py commands/pretrain.py",
        "_shell_commands.py",
    ),
    "chats": (
        "chat",
        """
        text/_columns.py prepare/_documents.py prepare/_encoder.py prepare/_diagnostics.py data/_fast_tokenizer.py
        data/_special_tokens.py data/_packing.py checkpoint/_run_tokenizer.py
        """,
        "train/_autoconfig.py commands/_finetuning.py commands/generate.py"
        # The rest have only a text for the user, or the name of a file or model.
        """
        text/_names.py data/_hub.py prepare/_settings.py prepare/_auto_tokenize.py config/_sections.py config/presets.py
        commands/prepare_data.py commands/export_hf.py commands/import_hf.py swarm/command.py
        """,
    ),
    "foreign_tokens": (
        r"foreign_tokens|nanogpt|llm\.c",
        "prepare/_source.py",
        "prepare/_settings.py commands/prepare_data.py train/preflight.py",
    ),
    "whitening": (
        "whiten",
        "config/_resolver.py config/presets.py",
        "config/_optimizer_section.py report/_labels.py train/_autoconfig.py train/optimizers.py",
    ),
}
# The same for those whose folder is in `scape_jax`. They enter by `scape_jax.methods.METHODS`.
SIDE_METHODS = {
    "_onebit": (
        "onebit",
        "",
        """
        config/_optimizer_section.py config/presets.py migrations.py simulate/_methods.py simulate/_plan.py
        simulate/_time_to_loss.py train/_autoconfig.py whitening/defaults.py
        """,
    ),
    "_baselines": ("sparseloco|distributed_lion|topk", "", "config/_optimizer_section.py migrations.py"),
}

# The folders of the libraries from the top down; those of one entry do not import each other.
LAYERS = {
    "scape_jax": (
        "_train_step",
        "_grad",
        "_compress _scape _onebit _whiten _baselines",
        "_optax",
        "_core",
        "_compat",
    ),
    "gasloc_jax": ("_with_gossip _make_round", "swarm", "_round", "_outer", "_gossip", "_checks"),
}

# Import name -> name of the distribution, where the two differ by more than case, "-" and "_".
DISTRIBUTION_OF = {
    "orbax": "orbax-checkpoint",
    "yaml": "PyYAML",
    "zenoh": "eclipse-zenoh",
}


def imported_names(source: str, package: str, file: str = "source") -> Iterator[tuple[int, str]]:
    """Line and full name of every import: `from a import b` gives `a.b`, relative ones start at `package`."""
    for node in ast.walk(ast.parse(source, file)):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            base = ".".join([*parents, *([node.module] if node.module else [])])
            yield from ((node.lineno, f"{base}.{alias.name}") for alias in node.names)


def modules() -> list[Path]:
    """Every Python file of the packages, relative to the root."""
    folders = [*MAY_IMPORT, "scape_gasloc/models"]  # rglob does not follow that link
    return sorted({path.relative_to(ROOT) for folder in folders for path in (ROOT / folder).rglob("*.py")})


@functools.cache
def imports_of(path: Path) -> list[tuple[int, str]]:
    source = (ROOT / path).read_text(encoding="utf-8")
    return list(imported_names(source, ".".join(path.parent.parts), str(path)))


def test_imports_respect_the_layers():
    for path in modules():
        forbidden = {*MAY_IMPORT, "tests"} - {path.parts[0]} - MAY_IMPORT[path.parts[0]]
        for line, name in imports_of(path):
            assert name.split(".")[0] not in forbidden, f"{path}:{line} {name}"


def test_trainer_folders_are_listed_and_documented():
    text = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    folders = {path.parent.name for path in (ROOT / "scape_gasloc").glob("*/__init__.py")}
    assert folders == {*ROOMS, *SIDE_PRODUCTS}
    assert [*ROOMS, *SIDE_PRODUCTS] == re.findall(r"^\| `scape_gasloc/(\w+)/` \| \w", text, re.MULTILINE)


@pytest.mark.parametrize("package", LAYERS)
def test_a_library_imports_only_downwards(package):
    """So the core knows no method, and no method another."""
    level = {name: i for i, names in enumerate(LAYERS[package]) for name in names.split()}
    assert {path.parent.name for path in (ROOT / package).glob("*/__init__.py")} <= set(level)
    found = []
    for path in modules():
        own = Path(path.parts[1]).stem
        if path.parts[0] == package and own in level:
            for line, name in imports_of(path):
                top, other, *_ = [*name.split("."), ""]
                if top == package and other != own and level.get(other, -1) <= level[own]:
                    found.append(f"{path}:{line} {name}")
    assert not found


def test_kernels_say_what_each_folder_serves():
    text = (ROOT / "pallas_kernels" / "__init__.py").read_text(encoding="utf-8")
    for path in (ROOT / "pallas_kernels").glob("*/__init__.py"):
        assert f"\n    {path.parent.name} " in text


def test_trainer_folder_imports_only_those_below_it():
    for path in modules():
        if path.match("scape_gasloc/*/*.py") and path.parts[1] not in SIDE_PRODUCTS:
            room = path.parts[1]
            above = tuple(f"scape_gasloc.{name}." for name in ROOMS[: ROOMS.index(room)])
            if room == "models":  # of use without the optimizers
                above += ("scape_jax.", "gasloc_jax.")
            for line, name in imports_of(path):
                assert not f"{name}.".startswith(above), f"{path}:{line} {name}"


@pytest.mark.parametrize("name", SIDE_PRODUCTS | SIDE_METHODS)
def test_the_core_names_a_side_product_only_where_it_enters(name):
    outside = [path for path in modules() if path.parts[0] == "scape_gasloc" and path.parts[1] != name]
    words, *allowed = (SIDE_PRODUCTS | SIDE_METHODS)[name]
    folder = re.compile(rf"scape_(gasloc|jax)\.{name}\b")
    importing = {path for path in outside if any(folder.match(x) for _, x in imports_of(path))}
    naming = {path for path in outside if re.search(words, (ROOT / path).read_text(encoding="utf-8").lower())}
    assert [importing, naming - importing] == [
        {Path("scape_gasloc", x) for x in files.split()} for files in allowed
    ]


def test_the_trainer_imports_little_from_the_libraries_private_modules():
    private = re.compile(r"(scape_jax|gasloc_jax|pallas_kernels)\b.*\._")
    trainer = [path for path in modules() if path.parts[0] == "scape_gasloc"]
    found = {(path, line) for path in trainer for line, name in imports_of(path) if private.match(name)}
    assert len(found) <= 10, found


def imported_modules() -> dict[str, set[str]]:
    """Module -> those of this repository that it imports."""
    names = {".".join(path.with_suffix("").parts).removesuffix(".__init__"): path for path in modules()}
    found: dict[str, set[str]] = {}
    for module, path in names.items():
        found[module] = set()
        for _, name in imports_of(path):
            while name and name not in names:
                name = name.rpartition(".")[0]
            found[module] |= {name} - {"", module}
    return found


def test_no_modules_import_each_other_in_a_circle():
    graphlib.TopologicalSorter(imported_modules()).prepare()  # CycleError names one


@pytest.mark.long
def test_each_module_of_a_side_product_can_be_the_first_import():
    """It imports a folder of the core, whose `__init__` may import it in turn."""
    paths = [path for path in modules() if path.parts[0] == "scape_gasloc" and path.parts[1] in SIDE_PRODUCTS]
    code = textwrap.dedent("""
        import importlib, sys
        for name in sys.argv[1:]:
            for loaded in [x for x in sys.modules if x.startswith("scape_gasloc")]:
                del sys.modules[loaded]
            importlib.import_module(name)
    """)
    names = [".".join(path.with_suffix("").parts) for path in paths if path.stem != "__init__"]
    subprocess.run([sys.executable, "-c", code, *names], cwd=ROOT, check=True)


def test_the_references_are_independent_of_the_fast_code():
    """A fault in shared code would go unseen. That of the decoder reads the models' configurations."""
    paths = [path.relative_to(ROOT) for path in ROOT.glob("tests/reference/*.py") if path.stem != "decoder"]
    names = {name for path in paths for _, name in imports_of(path) if not name.startswith("tests.reference")}
    assert {name.split(".")[0] for name in names} - sys.stdlib_module_names == {"numpy"}


def test_readable_steps_are_independent_of_the_fast_code():
    """`plain` is read without looking anything up, and holds the fast code to the equations."""
    for path in modules():
        for line, name in imports_of(path):
            top = name.split(".")[0]
            if path.stem == "plain":
                assert top in sys.stdlib_module_names or top in ("jax", "optax"), f"{path}:{line} {name}"
            assert ".plain" not in name, f"{path}:{line} {name}"


def test_every_import_is_a_declared_dependency():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    requirements = [
        text for name in ("cuda", "data", "eval", "notebook", "swarm", "wandb") for text in extras[name]
    ] + project["dependencies"]
    declared = {_canonical(re.match(r"[\w.-]+", text)[0]) for text in requirements}
    known = set(sys.stdlib_module_names) | set(MAY_IMPORT)
    missing = {
        f"{path}:{line} {name}"
        for path in modules()
        for line, name in imports_of(path)
        if (top := name.split(".")[0]) not in known
        and _canonical(DISTRIBUTION_OF.get(top, top)) not in declared
        and (top[:5], path.name[:5]) != ("torch", "torch")  # the benches' peers: "ecosystem", or torchft.txt
        and (top, path.name[:6]) != ("examples", "torch_")  # the benches measure the hook
    }
    assert not missing


def _canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


@pytest.mark.parametrize("module", ["launch_local", "prepare_data"])
def test_commands_that_compute_nothing_start_without_jax(module):
    """Its import would be most of their time and memory."""
    code = f"import sys, scape_gasloc.commands.{module}; sys.exit('jax' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
