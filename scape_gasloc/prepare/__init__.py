"""Tokenizes text into token files."""

from _scape_common.legacy import legacy_getattr
from scape_gasloc.prepare._prepare import Notes, Settings, State, prepare, told

__getattr__ = legacy_getattr(__name__)
