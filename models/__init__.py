"""Provides the GPT and Llama models. `import models` is a supported, shorter path to `scape_gasloc.models`."""

import sys

import scape_gasloc.models
from _scape_common.legacy import legacy_getattr

__getattr__ = legacy_getattr(__name__)
sys.modules[__name__] = scape_gasloc.models
