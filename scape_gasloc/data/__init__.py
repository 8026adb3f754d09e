"""Provides token files, tokenizers and batch loaders."""

from typing import TYPE_CHECKING

from _scape_common.legacy import legacy_getattr
from scape_gasloc.data._mixture import Mixture, mixture

if TYPE_CHECKING:  # it loads grain, which tokenizers and token files do without
    from scape_gasloc.data._loader import BatchLoader, EvalBatches, eval_batches, make_loader

__getattr__ = legacy_getattr(__name__)
