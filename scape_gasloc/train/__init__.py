"""Sets up a run, and runs its training loop in steps or rounds."""

from scape_gasloc.train._build import build
from scape_gasloc.train._run_context import Outcome
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._sharing import prepare_for
from scape_gasloc.train._state import State, restore, save, start
from scape_gasloc.train._train import NOT_WRITTEN, train
