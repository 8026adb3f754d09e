"""Opens pickles that name one of our classes by a private module in which it no longer stands."""

import importlib
import pickle
import sys
from typing import Any

# A stored top-level package -> the modules whose import defines the classes that it had.
_PACKAGES = {
    "scape_jax": ("scape_jax",),
    "gasloc_jax": ("gasloc_jax",),
    "pallas_kernels": ("_scape_common",),
    "_scape_common": ("_scape_common",),
    "models": ("scape_gasloc.models",),
    "training": ("scape_gasloc.config", "scape_gasloc.models"),
    "scape_gasloc": ("scape_gasloc.config", "scape_gasloc.models"),
}


class Unpickler(pickle.Unpickler):
    """Reads a pickle of any release, also if `pickle.load` no longer finds the module of a state's class.

    Like `pickle.load` it runs what the file says, so open only files that you trust.

    Examples:
      >>> import io, pickle, scape_jax
      >>> state = scape_jax.scale_by_adams().init({})
      >>> type(scape_jax.Unpickler(io.BytesIO(pickle.dumps(state))).load()).__name__
      'ScaleByAdamSState'
    """

    def find_class(self, module: str, name: str) -> Any:
        """Returns the stored class, or else the class of that name in the same package."""
        try:
            return super().find_class(module, name)
        except ImportError, AttributeError:
            for package in _PACKAGES.get(module.partition(".")[0], ()):
                importlib.import_module(package)
                for path, loaded in list(sys.modules.items()):
                    candidate = vars(loaded).get(name) if path.startswith(f"{package}.") else None
                    if getattr(candidate, "__module__", None) == path:
                        return candidate
            raise
