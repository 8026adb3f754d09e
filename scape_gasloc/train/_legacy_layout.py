"""Legacy: the layout on nodes as a function of a config, which `commands.pretrain` offered in 0.3."""

from collections.abc import Collection

from scape_gasloc.config import Config, dotted
from scape_gasloc.config._resolution import Resolution
from scape_gasloc.train._nodes import node_rule


def lay_out_by_node(config: Config, chosen: Collection[str], processes: int, picks_batch: bool) -> Config:
    """Returns a new run's config with one worker per node, unless the user's `chosen` settings fix its workers."""
    given = frozenset(chosen) - {"data.global_batch"}
    now = Resolution("finetune" if picks_batch else "", dotted(config), {}, given, given)
    return node_rule(now, processes)(now).config
