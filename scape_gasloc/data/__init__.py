"""Provides token files, tokenizers and batch loaders.

The loaders are imported from `_loader`: it loads Grain, which tokenizers and token files do without.
"""

from scape_gasloc.data._mixture import Mixture, mixture
