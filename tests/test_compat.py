"""What a package borrows from the inside of other libraries stands in its `_compat.py`, and nowhere else.

Read from the source with `ast`. It sees private names in imports and on what was imported, stack frames, and patches of what
was imported. It also sees a private attribute of any other object, unless the packages define that name themselves.
"""

import ast
import functools
from collections.abc import Iterator

import pytest

from tests.test_layering import MAY_IMPORT, ROOT

PACKAGES = ("pallas_kernels", "_scape_common", "scape_jax", "gasloc_jax", "scape_gasloc")
FRAMES = {"f_locals", "f_back", "f_globals", "tb_frame", "gi_frame", "cr_frame"}
FRAME_FUNCTIONS = {
    "inspect.currentframe", "inspect.stack", "inspect.getouterframes", "sys._getframe", "sys._current_frames",
    "traceback.extract_stack", "traceback.walk_stack",
}  # fmt: skip
# Python documents these, in spite of their underscores.
DOCUMENTED = {"os._exit", "_replace", "_asdict", "_fields", "_make", "_field_defaults"}
# Python documents that programs may set these.
SETTABLE = {"sys.stdout", "sys.stderr", "sys.stdin", "sys.argv", "sys.excepthook", "sys.unraisablehook"}
BY_NAME = ("getattr", "hasattr", "setattr", "delattr")


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def foreign_imports(tree: ast.AST) -> Iterator[tuple[int, str, str, str]]:
    """For each import from another library: line, the whole path, the name that it binds, and what that stands for."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                if (top := alias.name.split(".")[0]) not in MAY_IMPORT:
                    yield node.lineno, alias.name, alias.asname or top, alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom) and not node.level and node.module:
            if node.module.split(".")[0] not in MAY_IMPORT:
                for alias in node.names:
                    path = f"{node.module}.{alias.name}"
                    yield node.lineno, path, alias.asname or alias.name, path


def attributes(tree: ast.AST) -> Iterator[tuple[int, ast.expr, str, bool]]:
    """Line, owner and name of each attribute, also by getattr and its like, and whether it is written."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            yield node.lineno, node.value, node.attr, not isinstance(node.ctx, ast.Load)
        elif isinstance(node, ast.Call) and (function := ast.unparse(node.func)) in BY_NAME and node.args[1:]:
            owner, name, *_ = node.args
            text = str(name.value) if isinstance(name, ast.Constant) else "?"
            yield node.lineno, owner, text, function in ("setattr", "delattr")


def defined(tree: ast.AST) -> set[str]:
    """The names that a source gives to its functions, classes, variables and its own objects' attributes."""
    nodes = list(ast.walk(tree))
    return {
        *(x.name for x in nodes if isinstance(x, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)),
        *(x.id for x in nodes if isinstance(x, ast.Name) and isinstance(x.ctx, ast.Store)),
        *(name for _, owner, name, written in attributes(tree) if written and ast.unparse(owner) == "self"),
    }


def borrowed(tree: ast.AST, ours: set[str]) -> Iterator[str]:
    """Each place that belongs into `_compat.py`. ours: the names that the packages define."""
    imports = list(foreign_imports(tree))
    meaning = {name: path for _, _, name, path in imports}

    def path_of(node: ast.expr) -> str | None:
        if isinstance(node, ast.Attribute):
            return (owner := path_of(node.value)) and f"{owner}.{node.attr}"
        return meaning.get(node.id) if isinstance(node, ast.Name) else None

    for line, path, *_ in imports:
        if (
            path in FRAME_FUNCTIONS
            or path.startswith("unittest.mock")
            or any(map(is_private, path.split(".")))
        ):
            yield f"line {line} imports {path}"
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "__import__")):
            top, *rest = str(getattr(node.args[0], "value", "")).split(".")
            if top not in MAY_IMPORT and any(map(is_private, rest)):
                yield f"line {node.lineno} imports {ast.unparse(node.args[0])}"
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "vars" and any(map(path_of, node.args)):
            yield f"line {node.lineno} opens {ast.unparse(node)}"
    for line, owner, name, written in attributes(tree):
        foreign = path_of(owner)
        path = f"{foreign or ast.unparse(owner)}.{name}"
        if name in FRAMES or path in FRAME_FUNCTIONS:
            yield f"line {line} reads a stack frame by {path}"
        elif foreign and written and path not in SETTABLE:
            yield f"line {line} patches {path}"
        elif is_private(name) and (foreign or name not in ours) and not {name, path} & DOCUMENTED:
            yield f"line {line} uses {path}"


def reads_locals(tree: ast.AST) -> bool:
    return any(name == "f_locals" for _, _, name, _ in attributes(tree))


@functools.cache
def sources(package: str) -> dict[str, ast.AST]:
    paths = sorted((ROOT / package).rglob("*.py"))
    return {path.relative_to(ROOT).as_posix(): ast.parse(path.read_bytes()) for path in paths}


@functools.cache
def our_names() -> set[str]:
    return {name for package in PACKAGES for tree in sources(package).values() for name in defined(tree)}


@pytest.mark.parametrize("package", PACKAGES)
def test_only_compat_uses_private_names(package):
    others = {path: tree for path, tree in sources(package).items() if path != f"{package}/_compat.py"}
    found = [f"{path}, {place}" for path, tree in others.items() for place in borrowed(tree, our_names())]
    assert len(others) > 20 and not found, "\n".join(found)


@pytest.mark.parametrize(
    "source",
    [
        "import jax._src.core",
        "import importlib\nimportlib.import_module('jax._src.core')",
        "getattr(writer, '_worker', None)",
        "import inspect as i\ni.stack()",
        "import optax\noptax.chain = None",
        "from jax import lax\nvars(lax).update(psum=None)",
    ],
)
def test_each_kind_of_private_access_is_detected(source):
    assert list(borrowed(ast.parse(source), set()))


@pytest.mark.parametrize("package", PACKAGES)
def test_only_optax_chains_have_their_variables_read(package):
    assert {path for path, tree in sources(package).items() if reads_locals(tree)} <= {"scape_jax/_compat.py"}
