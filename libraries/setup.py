"""Installs the packages into a folder of their own, so that this distribution shares no file with scape-gasloc.

pip deletes a shared file when either of its owners is uninstalled.
"""

import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

FOLDER = "scape_gasloc_libraries"


class BuildPy(build_py):
    """Moves each package into FOLDER, and leaves a copy of loader.py under its name."""

    def run(self) -> None:
        if self.editable_mode:
            return super().run()
        root = Path(self.build_lib)
        shutil.rmtree(root, ignore_errors=True)  # may hold files of an older version
        super().run()
        packages = list(root.iterdir())
        (root / FOLDER).mkdir()
        for package in packages:
            package.rename(root / FOLDER / package.name)
            shutil.copyfile("loader.py", package.with_suffix(".py"))
        # For type checkers, which do not run the loader.
        (root / f"{FOLDER}.pth").write_text(f"{FOLDER}\n")


setup(cmdclass={"build_py": BuildPy})
