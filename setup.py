"""What pyproject.toml cannot say: where a wheel has the packages whose names projects of users have too."""

import shutil
import warnings
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py


class BuildPy(build_py):
    """Keeps them from hiding a user's folders; see scape_gasloc/_legacy_finder.py. Editable installs find them last."""

    def run(self) -> None:
        root = Path(self.build_lib)
        if not self.editable_mode:
            shutil.rmtree(root, ignore_errors=True)  # may hold files of an earlier version
        super().run()
        if self.editable_mode:
            return
        earlier = root / "scape_gasloc" / "_earlier"
        earlier.mkdir()
        for name in ("models", "training", "scripts"):
            (root / name).rename(earlier / name)
        (root / "scape_gasloc.pth").write_text("import scape_gasloc._legacy_finder\n")


# That a user's folders come before ours of the same name is what we want.
warnings.filterwarnings("ignore", "Editable installation")
setup(cmdclass={"build_py": BuildPy})
