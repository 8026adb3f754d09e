"""The project's own files agree: packages, pins, commands and links of the pages, nothing bound to one machine."""

import importlib.metadata
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import setuptools
import yaml
from packaging.markers import default_environment
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from scape_gasloc import __version__
from scape_gasloc._shell_commands import COMMANDS, NAMES
from scape_gasloc.config import Config, dotted
from tests.test_readme import PAGES

ROOT = Path(__file__).resolve().parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PACKAGES = setuptools.find_packages(
    ROOT, include=PYPROJECT["tool"]["setuptools"]["packages"]["find"]["include"]
)
EXTRAS = PYPROJECT["project"]["optional-dependencies"]
each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())


def constraints(file: str = "constraints.txt") -> list[Requirement]:
    lines = (ROOT / file).read_text(encoding="utf-8").splitlines()
    return [Requirement(line) for line in lines if line.strip() and not line.startswith("#")]


def pins(file: str = "constraints.txt") -> dict[str, str]:
    """Canonical name -> the version that the file pins it to."""
    return {canonicalize_name(x.name): str(x.specifier).removeprefix("==") for x in constraints(file)}


def tracked_files() -> list[Path]:
    """The files under version control; without git (an unpacked archive), those that git would not ignore."""
    try:
        done = subprocess.run(
            ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, timeout=60
        )
    except OSError, subprocess.CalledProcessError:
        skipped = re.compile(
            r"(^|/)(\.venv[^/]*|\.git|runs|build|dist|__pycache__|\.\w+_cache|[^/]*\.egg-info)(/|$)"
        )
        everything = (path.relative_to(ROOT) for path in ROOT.rglob("*") if path.is_file())
        return [path for path in everything if not skipped.search(path.as_posix())]
    return [Path(name) for name in done.stdout.decode().split("\0") if name and (ROOT / name).is_file()]


def text_of(page: Path) -> str:
    """A page with each command on one line."""
    return page.read_text(encoding="utf-8").replace("\\\n", "")


def commands_of(page: Path) -> list[str]:
    """The lines of a page's blocks for bash."""
    blocks = re.findall(r"^```bash\n(.*?)^```", text_of(page), re.DOTALL | re.MULTILINE)
    return [line.strip() for block in blocks for line in block.splitlines() if line.strip()]


def program_of(words: list[str]) -> Path:
    """The file that does what `python WORDS` asks for."""
    file = ROOT / (words[1].replace(".", "/") + ".py" if words[0] == "-m" else words[0])
    if file.stem in NAMES and file.parent.name != "bench":
        return ROOT / "scape_gasloc" / f"{COMMANDS[NAMES[file.stem]].module.replace('.', '/')}.py"
    return file


def defines_option(program: Path, option: str) -> bool:
    """Whether the program has such a flag or a field of settings, or a module has from which it takes its settings."""
    text = program.read_text(encoding="utf-8")
    field = rf"^    (no_)?{option.removeprefix('no-').replace('-', '_')}: "
    if f'"--{option}"' in text or re.search(field, text, re.MULTILINE):
        return True
    imports = re.findall(r"^from ((?:scripts|scape_gasloc)[\w.]*) import (\([^)]*\)|.+)", text, re.MULTILINE)
    files = []
    for module, names in imports:
        path = ROOT / module.replace(".", "/")
        files += [path / f"{name}.py" for name in re.findall(r"\w+", names)]
        if re.search(r"\b(Settings|Task|take_flags|parse)\b", names):
            files += [path.with_suffix(".py"), path / "__init__.py"]
    return any(file != program and defines_option(file, option) for file in files if file.is_file())


def anchors_of(page: Path) -> set[str]:
    """Where a link can lead in a page: its headings, as GitHub spells them."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_packages_listed_are_the_packages_there_are():
    top_level = [p.parent.name for p in ROOT.glob("*/__init__.py") if p.parent.name != "tests"]
    there = {
        ".".join(init.parent.relative_to(ROOT).parts)
        for name in (*top_level, "scape_gasloc/models")  # rglob does not follow that link
        for init in (ROOT / name).rglob("__init__.py")
    }
    assert sorted(PACKAGES) == sorted(there)
    for name in top_level:
        for file in (ROOT / name).rglob("*.py"):
            assert (file.parent / "__init__.py").is_file(), f"{file.relative_to(ROOT)} is in no package"


def test_pins_are_exact_and_single():
    for pin in constraints():
        assert pin.url is None and not pin.extras, f"{pin}: a name and a version only"
        assert re.fullmatch(r"==[\w.+]+", str(pin.specifier)), f"{pin}: must be pinned by =="
    assert len(pins()) == len(constraints())


def assert_admitted(declared, pinned):
    for requirement in map(Requirement, declared):
        if requirement.name != PYPROJECT["project"]["name"]:
            version = pinned[canonicalize_name(requirement.name)]
            assert requirement.specifier.contains(version), f"{requirement}: pin is {version}"


def test_pins_meet_the_declared_ranges():
    declared = PYPROJECT["project"]["dependencies"] + PYPROJECT["build-system"]["requires"]
    assert_admitted(declared + [text for extra in EXTRAS.values() for text in extra], pins())


def test_we_can_be_installed_beside_tunix():
    """A new dependency or a raised bound would otherwise show only in `make test-all`."""
    assert_admitted(PYPROJECT["project"]["dependencies"], pins("examples/tunix-constraints.txt"))


def test_everything_installed_for_us_is_pinned():
    """Walks the installed distributions from our dependencies down: one without a pin changes with time."""
    pinned = pins()
    extras = EXTRAS["data"] + EXTRAS["test"] + EXTRAS["dev"]
    queue = [Requirement(text) for text in PYPROJECT["project"]["dependencies"] + extras]
    seen: set[tuple[str, frozenset[str]]] = set()
    unpinned = set()
    while queue:
        requirement = queue.pop()
        name, extras = canonicalize_name(requirement.name), frozenset(requirement.extras)
        if name == PYPROJECT["project"]["name"] or (name, extras) in seen:
            continue
        seen.add((name, extras))
        try:
            requires = importlib.metadata.distribution(name).requires or []
        except importlib.metadata.PackageNotFoundError:  # an extra that this environment does not have
            continue
        if name not in pinned:
            unpinned.add(name)
        for child in map(Requirement, requires):
            environments = [dict(default_environment(), extra=extra) for extra in extras | {""}]
            if child.marker is None or any(
                child.marker.evaluate(environment) for environment in environments
            ):
                queue.append(child)
    assert not unpinned
    assert len(seen) > 30, "the walk must reach the dependencies of our dependencies"


def test_files_name_no_address_and_no_place_of_one_machine():
    """Links lead to papers and public projects. A package registry or a private host is for the user to choose."""
    public = r"(arxiv\.org|doi\.org|openreview\.net|github\.com|[\w-]+\.readthedocs\.io|docs\.jax\.dev)/"
    address = re.compile(rf"https?://(?!{public}|127\.0\.0\.1|localhost|www\.w3\.org/)")
    # /home/me is the made-up path of examples.
    place = re.compile(r"(?<![\w.~$}\-/])/(?:root|home|work|tmp|Users)/(?!me\b)\w")
    found = []
    for path in tracked_files():
        if (
            path.name == "LICENSE"
            or path.suffix in {".png", ".svg", ".bin", ".idx", ".xz", ".npz"}
            or "checkpoints" in path.parts
        ):
            continue
        for number, text in enumerate((ROOT / path).read_text(encoding="utf-8").splitlines(), 1):
            if address.search(text) or place.search(text):
                found.append(f"{path}:{number}: {text.strip()[:100]}")
    assert not found


@each_page
def test_commands_exist(page):
    targets = set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE))
    for command in commands_of(page):
        words = [word for word in command.removeprefix("export ").split() if not re.match(r"[A-Z_]+=", word)]
        if not words:
            assert command.startswith("export "), command
        elif words[0] == "make":
            assert words[1] in targets, command
        elif words[0] == "python":
            assert program_of(words[1:]).is_file(), command
        elif words[0] == "scape-gasloc":
            assert words[1] in NAMES.values(), command
        elif words[:2] == ["pip", "install"]:
            # The libraries alone must leave a user's versions as they are.
            assert "./libraries" in words or "constraints.txt" in words, command
            extras = re.findall(r"\[(\w+)\]", command)
            assert set(extras) <= set(EXTRAS), command
        else:
            assert command.startswith("#"), f"{command}: this test must know how to check it"


@each_page
def test_options_are_known(page):
    """Of commands in blocks and in the text, also of those that need a cluster or a network."""
    text = text_of(page)
    settings = set(dotted(Config()))
    assert set(re.findall(r"--([a-z_]+\.[a-z_0-9]+)", text)) <= settings
    files = {name: file for file, name in NAMES.items()}
    text = re.sub(
        rf"\bscape-gasloc ({'|'.join(files)})\b", lambda found: f"python scripts/{files[found[1]]}.py", text
    )
    for command in re.findall(r"\bpython ((?:-m )?[\w./]+\b[^`\n#]*)", text.replace(" -- ", "\n")):
        program = program_of(command.split())
        for option in re.findall(r"(?<!\S)--([a-z][\w-]*)(?![\w.-])", command):
            assert option == "help" or defines_option(program, option), f"{command}: --{option}"


@each_page
def test_pages_name_only_files_there_are(page):
    text = page.read_text(encoding="utf-8")
    named = re.findall(r"`([\w./-]+(?:/|\.md|\.txt|\.py|\.toml))`", text)
    for name in named + re.findall(r"(?<![\w/])(?:scripts|docs)/[\w/.-]*\.\w+", text):
        if name != "scripts/NAME.py":
            assert (ROOT / name).exists(), name


@each_page
def test_links_lead_to_headings_there_are(page):
    for link in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
        if link.startswith("https:"):
            continue
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        assert target.is_file(), link
        assert not anchor or anchor in anchors_of(target), link


def test_the_index_leads_to_every_page():
    """The site takes its navigation from these links."""
    index = ROOT / "docs" / "index.md"
    linked = {
        (index.parent / link).resolve()
        for link in re.findall(r"^- \[.+?\]\((.+?)\)", text_of(index), re.MULTILINE)
    }
    assert {*PAGES, *ROOT.glob("notebooks/*.ipynb")} - linked == {index}


@each_page
def test_commands_have_one_spelling(page):
    """Only the README's first command and the training guide show that a checkout has them as scripts too."""
    text = text_of(page).replace("`python scripts/pretrain.py` is the same", "")
    text = text.replace("python scripts/pretrain.py --config llama500m", "", page.name == "README.md")
    assert not re.findall(rf"\bpython scripts/(?:{'|'.join(NAMES)}|bench_\w+|gpu_\w+)\.py", text)


def test_the_version_is_the_newest_release():
    citation = yaml.safe_load(text_of(ROOT / "CITATION.cff"))
    newest = re.search(r"^## (\d\S*) \((.+)\)", text_of(ROOT / "CHANGELOG.md"), re.MULTILINE)
    assert (
        newest.groups() == (__version__, str(citation["date-released"]))
        and citation["version"] == __version__
    )


def test_the_version_is_above_those_of_all_released_commits():
    """`pip install -U` keeps an installation of the same version, so its users would never get a fix."""
    sections = [text.split(" ", 1) for text in text_of(ROOT / "CHANGELOG.md").split("\n## ")[1:]]
    assert len(dict(sections)) == len(sections), "a version has one section"
    headings = [
        (version, x) for version, text in sections for x in re.findall(r"commit ([0-9a-f]{7,})", text)
    ]
    archives = {path.name for path in (ROOT / "tests").rglob("released-*.tar.xz")}
    assert archives and archives <= {f"released-{commit}.tar.xz" for _, commit in headings}
    assert Version(__version__) > max(Version(version) for version, _ in headings)


def test_continuous_check_is_executable():
    assert (ROOT / ".ci" / "run").stat().st_mode & 0o111


def test_the_makefile_names_tests_there_are_and_every_folder_of_them():
    named = re.findall(r"(tests/[\w/]*\w(?:\.py)?)(?:::(\w+))?(?=\s)", text_of(ROOT / "Makefile"))
    folders = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("tests/*/**/test_*.py")}
    assert folders <= {path.split("/")[1] for path, _ in named}
    for path, function in named:
        assert f"def {function}(" in text_of(ROOT / path) if function else (ROOT / path).exists(), path


def test_the_workflow_installs_the_documented_packages():
    command = re.search(r"--no-install-recommends .*", (ROOT / "CONTRIBUTING.md").read_text())[0]
    assert command in (ROOT / ".github/workflows/test-all.yml").read_text()
