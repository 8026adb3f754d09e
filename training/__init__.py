"""Legacy: keeps `training` working as an import path of `scape_gasloc`, as in `import training.config`."""

import scape_gasloc
from _scape_common.legacy import legacy_getattr

__getattr__ = legacy_getattr(__name__)
__path__ = list(scape_gasloc.__path__)
