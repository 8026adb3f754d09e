"""What pyproject.toml cannot say: where a wheel has the packages whose names projects of users have too."""

import shutil
import warnings
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py


class BuildPy(build_py):
    """Keeps them from hiding a user's folders; see scape_gasloc/_top_level.py. Editable installs find them last."""

    def run(self) -> None:
        root = Path(self.build_lib)
        if not self.editable_mode:
            shutil.rmtree(root, ignore_errors=True)  # may hold files of an earlier version
        super().run()
        if self.editable_mode:
            return
        nested = root / "scape_gasloc" / "_nested"
        (nested / "models").mkdir(parents=True)
        (root / "scripts").rename(nested / "scripts")
        # The link scape_gasloc/models has brought the modules, and `import models` needs only their names.
        (root / "models" / "__init__.py").rename(nested / "models" / "__init__.py")
        shutil.rmtree(root / "models")
        (root / "scape_gasloc.pth").write_text("import scape_gasloc._top_level\n")


# That a user's folders come before ours of the same name is what we want.
warnings.filterwarnings("ignore", "Editable installation")
setup(cmdclass={"build_py": BuildPy})
