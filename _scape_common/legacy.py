"""Resolves the import paths and names of earlier releases, which users' programs and pickles still contain.

A legacy path imports the very same module object as the current one. Entries are only ever added.
"""

import importlib.util
import sys
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

# Each row is (old parent, new parent, members), for submodules and attributes alike. A member that was also renamed is
# written old=new. "*" stands for every member that no other row lists, and that the old parent no longer has. The old
# parent may be a glob pattern, and the new parent "." is the same module.
MOVES = (
    ("models", "scape_gasloc.models", "*"),
    ("training", "scape_gasloc", "*"),
    ("training", "scape_gasloc.checkpoint", "runs"),
    ("training", "scape_gasloc.config", "presets"),
    ("training", "scape_gasloc.data", "corpus document_index mixture=_mixture token_file tokenizer"),
    ("training", "scape_gasloc.distributed", "_group programs"),
    ("training", "scape_gasloc.evaluate", "held_out lm_harness local_tasks trained"),
    ("training", "scape_gasloc.launch", "interface notebook workers"),
    ("training", "scape_gasloc.report", "compare metrics progress"),
    ("training", "scape_gasloc.simulate", "compiled_memory gpu_compiler"),
    ("training", "scape_gasloc.train", "mesh method optimizers outer preflight rounds schedules simulated summary"),
    # Modules of the trainer that became packages.
    ("scape_gasloc.checkpoint", "scape_gasloc.checkpoint._checkpoints", "*"),
    ("scape_gasloc.checkpoint", "scape_gasloc.checkpoint._saved", "*"),
    ("scape_gasloc.checkpoint", "scape_gasloc.checkpoint._integrity", "*"),
    ("scape_gasloc.config", "scape_gasloc.config._config", "*"),
    ("scape_gasloc.data", "scape_gasloc.data._loader", "*"),
    ("scape_gasloc.distributed", "scape_gasloc.distributed._join", "*"),
    ("scape_gasloc.evaluate", "scape_gasloc.evaluate._evaluate", "*"),
    ("scape_gasloc.prepare", "scape_gasloc.prepare._prepare", "*"),
    ("scape_gasloc.prepare", "scape_gasloc.prepare._source", "*"),
    ("scape_gasloc.report", "scape_gasloc.report._report", "*"),
    ("scape_gasloc.simulate", "scape_gasloc.simulate._simulate", "*"),
    ("scape_gasloc.train", "scape_gasloc.train._train", "*"),
    # Private modules of the trainer, which pickles name as the home of a released class.
    ("scape_gasloc.data", ".", "_order=_shuffle"),
    ("scape_gasloc.distributed", ".", "_lost=_peer_errors"),
    ("scape_gasloc.prepare", ".", "_part_writer=_split_writer"),
    ("scape_gasloc.simulate", ".", "_run=_timeline"),
    ("scape_gasloc.train", ".", "_pace=_adaptive_steps _run=_run_context _worker_figures=_worker_metrics"),
    # Names that a module of the trainer no longer defines or imports.
    ("scape_gasloc.*", "_scape_common.legacy", "elsewhere=legacy_getattr"),
    ("scape_gasloc.checkpoint.runs", "scape_gasloc._files", "expand replace_atomically"),
    ("scape_gasloc.commands.compare", "scape_gasloc._files", "expand"),
    ("scape_gasloc.commands.pretrain", "scape_gasloc._files", "expand"),
    ("scape_gasloc.commands.pretrain", "scape_gasloc.distributed._host_collectives", "from_first require_same"),
    ("scape_gasloc.commands.pretrain", "scape_gasloc.evaluate.trained", "FLAG is_hf start_from"),
    ("scape_gasloc.commands.pretrain", "scape_gasloc.train._legacy_layout", "lay_out_by_node"),
    ("scape_gasloc.commands.pretrain", "scape_gasloc.train.mesh", "prepare_devices"),
    ("scape_gasloc.evaluate.trained", "scape_gasloc._files", "expand"),
    ("scape_gasloc.report", "scape_gasloc._files", "expand"),
    ("scape_gasloc.simulate.compiled_memory", ".", "_lowered=_lower_step _step=_build_step"),
    ("scape_gasloc.train.mesh", "scape_gasloc.config", "Config division_of"),
    ("scape_gasloc.train.method", "typing", "TYPE_CHECKING"),
    ("scape_gasloc.train.preflight", "scape_gasloc._available_memory", "available_bytes room_in_groups"),
    ("scape_gasloc.train.preflight", "scape_gasloc.config", "dotted update"),
    ("scape_gasloc.train.preflight", "scape_gasloc.report.progress", "amount"),
    ("scape_gasloc.train.preflight", "scape_gasloc.train._memory", "MemoryEstimate estimate_memory what_fits"),
    ("scape_gasloc.train.rounds", "typing", "TYPE_CHECKING"),
    ("scape_gasloc.train.summary", "typing", "TYPE_CHECKING"),
    ("scripts.bench.update_docs", "scripts.bench._legacy_tables", "HEADLINE IN_ROUNDS WORDS gossip in_rounds methods"),
    ("scripts.bench.update_docs", "scripts.bench._legacy_tables", "picture shared_memory"),
    # The shared code, which was part of pallas_kernels.
    ("pallas_kernels", "", "workers=_scape_common"),
    ("pallas_kernels", "pallas_kernels.workers", "digest gloo host_memory replica resized start trees weights"),
    ("_scape_common", "_scape_common.adapters", "gradients model=partition start=initial_params state=model_state"),
    ("_scape_common", "_scape_common.adapters", "weights=micro_batches"),
    ("_scape_common", "_scape_common.arrays", "digest finite resized=resize trees"),
    ("_scape_common", "_scape_common.collectives", "few_trips=low_latency gloo hlo_text=hlo_parser traffic"),
    ("_scape_common", "_scape_common.memory", "heap host_memory"),
    ("_scape_common", "_scape_common.mesh", "axis mapped=shard_map replica retraced=retrace shared_map shared_mesh"),
    ("_scape_common", "_scape_common.mesh", "user_mesh"),
    ("_scape_common.*.*", ".", """
        Evaluated=LossAndGrads Part=Node WHOLE=EMPTY_REST added_in_order=sum_in_order agreed=synchronize_state
        alike=assume_replicated apart=propagation_barrier as_one=map_packed as_workers=resolve_mesh
        by_workers=prepend_worker_axes changed=diff_state check_start=check_initial_params devices_of=device_mesh
        difference=describe_mismatch divided=partition_model divided_together=partition_nnx
        evaluate=accumulate_gradients flag_of_squares=nonfinite_flag for_tracing=tracing_mesh
        groups_of=parse_replica_groups in_workers=map_with_retrace is_small=is_small_message joined=map_bucketed
        kind_of=tree_signature mapped=shard_map_any_mesh mesh_with=find_mesh micro_batches=split_micro_batches
        numbers_of=unwrap_keys of_one=broadcast_from one_by_one=loop_over_workers only=restrict_specs
        over_workers=shard_map_workers own_key=per_worker_key own_keys=per_worker_keys parts_of=parse_collectives
        permute_in_turn=permute_sequentially place=place_host_array placed=place_param replaced=apply_changes
        resized=resize_worker_axis return_gaps=trim_heap retyped=reshard_explicit share_of=relative_weight
        swap_in_turn=swap_sequentially unshared=copy_aliased_buffers weighted=scale_by_share
    """),
    # Private modules, which pickles name as the home of a class or function.
    ("_scape_common", "", "_arrays=_scape_common _links=_scape_common _mesh=_scape_common _models=_scape_common"),
    ("scape_jax", "scape_jax._baselines", "_all_reduce=all_reduce _demo=demo _distributed_lion=distributed_lion"),
    ("scape_jax", "scape_jax._baselines", "_sparseloco=sparseloco _topk=topk"),
    ("scape_jax", "scape_jax._core", "_adams=adams _exchange=exchange _wire=wire"),
    ("scape_jax", "scape_jax._scape", "_owner_step=state _scape_state=state"),
    ("scape_jax", ".", "_entry=_optax _step=_train_step"),
    ("scape_jax._core", ".", "elastic=resize"),
    ("scape_jax._train_step", ".", "on_parts=per_shard"),
    ("scape_jax._train_step", "scape_jax._grad", "value_and_grad"),
    ("scape_jax._baselines", "scape_jax", "AllReduceState TopKState"),
    ("scape_jax._onebit", "scape_jax", "LingeringOneBitState OneBitState"),
    ("scape_jax._scape", "scape_jax", "ScaleByScapeState"),
    ("gasloc_jax", "gasloc_jax._gossip", "_graphs=graphs _payload=payload _topology=topology"),
    ("gasloc_jax", "gasloc_jax._outer", "_baselines=baselines _gasloc=gasloc"),
    ("gasloc_jax", "gasloc_jax._round", "_adapt=adapt _local_step=local_step _worker_round=worker_round"),
    ("gasloc_jax._round", ".", "adapt=adaptive_steps"),
    ("scape_gasloc.models", ".", "_tokens=_token_checks"),
    ("gasloc_jax._with_gossip", ".", "carried=state_args"),
)  # fmt: skip


def _destinations(parent: str, name: str) -> list[tuple[str, str]]:
    """Returns the (module, member) pairs to which the table sends a member of `parent`."""
    return [
        (parent if new_parent == "." else new_parent, member.rpartition("=")[2])
        for old_parent, new_parent, members in MOVES
        if fnmatchcase(parent, old_parent)
        for member in members.split()
        if member.partition("=")[0] == name
    ]


def current_path(path: str) -> str:
    """Returns the current import path of a module, which is `path` itself unless it has moved."""
    parent, _, name = path.rpartition(".")
    if not parent:
        return path
    parent = current_path(parent)
    if moved := _destinations(parent, name):
        return current_path(".".join(filter(None, moved[0])))
    if "." not in parent and (packages := _destinations(parent, "*")):
        return current_path(f"{packages[0][0]}.{name}")
    return f"{parent}.{name}"


def legacy_getattr(module: str, *others: str) -> Callable[[str], Any]:
    """Returns a module's `__getattr__`, which finds the members that have moved, and enables its package's old paths.

    It also searches the submodules `others`.
    """
    _finder.packages.add(module.partition(".")[0])
    if _finder not in sys.meta_path:
        # Python's own finders come later, since they would load the current files a second time.
        sys.meta_path.insert(0, _finder)

    def find(name: str) -> Any:
        for parent, member in _destinations(module, name):
            found = getattr(importlib.import_module(parent), member, None) if parent else None
            if found is not None and not isinstance(found, ModuleType):
                return found
            if hasattr(sys.modules[module], "__path__"):
                return importlib.import_module(f"{module}.{name}")
        for parent in [path for path, _ in _destinations(module, "*")] + [f"{module}.{x}" for x in others]:
            # `from scape_gasloc.data import tokenizer` asks for an attribute before it looks for a submodule.
            if not name.startswith("__") and not importlib.util.find_spec(f"{module}.{name}"):
                if hasattr(found := importlib.import_module(parent), name):
                    return getattr(found, name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


class _LegacyFinder(MetaPathFinder, Loader):
    """Imports legacy paths, but only in packages that have enabled them, since a user may have a `training` too."""

    def __init__(self) -> None:
        self.packages: set[str] = set()

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] not in self.packages or current_path(fullname) == fullname:
            return None
        found = importlib.util.find_spec(current_path(fullname))
        is_package = found is not None and found.submodule_search_locations is not None
        return found and ModuleSpec(fullname, self, origin=found.origin, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(current_path(spec.name))
        spec.loader_state = module.__spec__  # which the import system is about to replace
        return module

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state
        vars(module).setdefault("__getattr__", legacy_getattr(module.__name__))

    def get_code(self, fullname: str) -> CodeType:
        """Returns the code of a module that `python -m` starts by its legacy path."""
        spec = importlib.util.find_spec(current_path(fullname))
        return spec.loader.get_code(spec.name)  # type: ignore[union-attr]


_finder = _LegacyFinder()
