"""Token files from text."""

from scape_gasloc._old_names import elsewhere
from scape_gasloc.prepare._prepare import Notes, Settings, State, prepare, told

__getattr__ = elsewhere(__name__, "_prepare", "_source")
