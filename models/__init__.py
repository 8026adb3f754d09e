"""Legacy: keeps `models` working as an import path of `scape_gasloc.models`."""

import sys

import scape_gasloc.models
from _scape_common.legacy import legacy_getattr

__getattr__ = legacy_getattr(__name__)
sys.modules[__name__] = scape_gasloc.models
