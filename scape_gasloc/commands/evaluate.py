"""Scores trained models on tasks of lm-eval, side by side, and on held-out tokens.

    scape-gasloc evaluate runs/demo-1 --tasks stdlib                    # needs no network
    scape-gasloc evaluate runs/llama-1 runs/llama-2 exported --tasks scape16 --out table.json
    scape-gasloc evaluate runs/demo-1 --tokens data/mine/validation.tokens
    scape-gasloc evaluate runs/demo-1 --tasks my_task --include my_tasks

MODELS are folders of runs, of which the newest checkpoint counts, single checkpoints as RUN/checkpoints/STEP, or Hugging
Face models by folder or name. --tasks takes lm-eval's names of tasks, groups and tags, and:

    scape16   the 16 tasks of the SCAPE paper, without examples: ARC-C, ARC-E, HellaSwag, LAMBADA, MMLU, OpenBookQA, PIQA,
              WinoGrande, BoolQ, WiC, RTE, CB, ReCoRD, WSC, MultiRC, COPA (their data are downloaded by lm-eval)
    stdlib    four small tasks from Python's own library, one of each kind

The table shows one metric of each task, with a row for each filter, and the members of a tag or of a group without a score.
The mean is over the accuracies, with each task's first filter. --out gets all metrics, and is written after each model. Bits
per byte are the loss of all tokens over the UTF-8 bytes of their text, in which the token that ends a document has none.

Questions are spread over all devices. Needs: pip install -c constraints.txt -e ".[eval]"
"""

import dataclasses
import logging
import numbers
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

import jax
import tyro
from jax.sharding import NamedSharding, PartitionSpec
from rich.table import Table

from scape_gasloc import _json
from scape_gasloc._files import place, write_atomically
from scape_gasloc._shell_commands import install
from scape_gasloc._terminal import console_on
from scape_gasloc.commands._cli import run
from scape_gasloc.evaluate import trained
from scape_gasloc.evaluate.held_out import score_tokens
from scape_gasloc.train.mesh import make_mesh

SCAPE16 = (
    "arc_challenge", "arc_easy", "hellaswag", "lambada_openai", "mmlu", "openbookqa", "piqa", "winogrande",
    "boolq", "wic", "sglue_rte", "cb", "record", "wsc", "multirc", "copa",
)  # fmt: skip
_ACCURACY_METRICS = ("acc_norm", "acc", "exact_match", "em", "f1")
# The table shows the first of these that a task has.
METRICS = (*_ACCURACY_METRICS, "bits_per_byte", "word_perplexity")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Selects the models and what to score them on."""

    in_buckets: ClassVar[tuple[str, ...]] = ("models",)

    models: Annotated[tuple[Path, ...], tyro.conf.Positional]
    """Folders of runs or Hugging Face models, or names of models on the hub."""
    tasks: tuple[str, ...] = ()
    """Names of lm-eval's tasks, scape16 or stdlib."""
    include: Path | None = None
    """Folder with your own tasks, as YAML files for lm-eval."""
    tokens: Path | None = None
    """Token file to measure loss, perplexity and bits per byte on."""
    most_tokens: int = 1_000_000
    """Maximum number of tokens to read from that file; 0 reads all."""
    examples: int = 0
    """Number of few-shot examples before each question."""
    limit: int | None = None
    """Maximum number of questions of each task, for a quick trial."""
    out: Path | None = None
    """JSON file for all results."""
    batch_tokens: int = 8192
    """Tokens of a batch on each device; use fewer if memory is short."""
    worker: int | None = None
    """Take this worker's parameters from runs in rounds, counted from 0. The default is the mean of all workers."""
    dtype: Literal["float32", "bfloat16"] | None = None
    """Type to compute in; by default that of each model's training, and float32 for a Hugging Face model on a CPU."""
    tokenizer: str = ""
    """Name or folder of the tokenizer; by default each model's own."""

    def check(self) -> None:
        if not self.models:
            raise ValueError("no model was named. Name a run's folder such as runs/demo-1.")
        if not self.tasks and self.tokens is None:
            raise ValueError(
                "there is nothing to score. Give --tasks or --tokens; --tasks stdlib needs no network."
            )
        if self.include is not None and not self.include.is_dir():
            raise ValueError(f"--include {self.include} is not a folder. Name a folder of lm-eval tasks.")
        if self.out is not None and self.out.is_dir():
            raise ValueError(f"--out {self.out} is a folder. Name a file in it.")
        is_limit_low = self.limit is not None and self.limit < 1
        if self.batch_tokens < 1 or self.most_tokens < 0 or self.examples < 0 or is_limit_low:
            raise ValueError(
                "--batch-tokens and --limit must be at least 1, --most-tokens and --examples not negative, got "
                f"{self.batch_tokens}, {self.limit}, {self.most_tokens} and {self.examples}."
            )


def main(settings: Settings) -> dict[str, Any]:
    """Returns what is written to --out: the source of each model's parameters, its context, and its scores by task."""
    settings.check()
    results: dict[str, Any] = {}
    try:
        _score_models(settings, results)
    finally:  # An error in a later model, or in writing --out, must not cost the scores so far.
        if any(entry["scores"] for entry in results.values()):
            console_on().print(table(results))
    return results


def _score_models(settings: Settings, results: dict[str, Any]) -> None:
    """Adds each model to `results`, and to --out, as soon as it is scored."""
    mesh, console = make_mesh(jax.device_count()), console_on()
    replicated = NamedSharding(mesh, PartitionSpec())
    with tempfile.TemporaryDirectory() as folder_of_tasks:
        tasks = _Tasks(settings, Path(folder_of_tasks)) if settings.tasks else None
        for folder in map(place, settings.models):
            began = time.perf_counter()
            model = trained.load(
                folder,
                worker=settings.worker,
                tokenizer=settings.tokenizer,
                dtype=settings.dtype,
                sharding=replicated,
            )
            scores: dict[str, dict[str, float]] = {}
            length = model.config.max_length
            results[str(folder)] = {"parameters_from": model.description, "length": length, "scores": scores}
            if settings.tokens is not None:
                scores[str(settings.tokens)] = score_tokens(
                    model, mesh, settings.tokens, settings.batch_tokens, settings.most_tokens
                )
            if tasks is not None:
                scores |= tasks.score(model, mesh)
            if settings.out is not None:
                record = {"models": results, "examples": settings.examples, "limit": settings.limit}
                write_atomically(settings.out, (_json.dumps(record, indent=1) + "\n").encode())
            secs = time.perf_counter() - began
            line = f"{model.description}, with a context of {length:,} tokens: {secs:.0f} s"
            console.print(line, highlight=False, soft_wrap=True)


class _Tasks:
    """Looks up lm-eval tasks once, and scores models on them."""

    def __init__(self, settings: Settings, folder: Path):
        try:
            from lm_eval.tasks import TaskManager
        except ImportError as error:
            raise ValueError(
                f"--tasks needs lm-eval, which cannot be imported: {error}. Install it: {install('eval')}"
            ) from None
        from scape_gasloc.evaluate import local_tasks

        # lm-eval warns of every task without examples.
        logging.getLogger("lm_eval").setLevel(logging.ERROR)
        self.settings = settings
        include = [settings.include] if settings.include else []
        self.names: list[str] = []
        for name in settings.tasks:
            self.names += {"scape16": SCAPE16, "stdlib": local_tasks.TASKS}.get(name, (name,))
        if "stdlib" in settings.tasks:
            include.append(local_tasks.write_tasks(folder))
        folders = [str(path) for path in include]
        # The folders alone are tried first, since that is fast.
        self.manager = TaskManager(include_path=folders, include_defaults=False)
        # A group in these folders may have members among lm-eval's own tasks.
        if not set(self.names) <= {*self.manager.all_subtasks, *self.manager.all_tags}:
            self.manager = TaskManager(include_path=folders)  # slow: this reads thousands of tasks
        unknown = [name for name in self.names if name not in self.manager.all_tasks]
        if unknown:
            raise ValueError(
                f"--tasks must name tasks of lm-eval, scape16 or stdlib, got {', '.join(unknown)}. lm-eval ls tasks lists "
                "them; --include takes a folder of your own."
            )

    def score(self, model: trained.Trained, mesh: jax.sharding.Mesh) -> dict[str, dict[str, float]]:
        """Returns each task's metrics. Tags, and groups without metrics, are expanded into their members."""
        import lm_eval

        from scape_gasloc.evaluate.lm_harness import Harness

        results = lm_eval.simple_evaluate(
            model=Harness(model, mesh, batch_tokens=self.settings.batch_tokens),
            tasks=self.names,
            num_fewshot=self.settings.examples,
            limit=self.settings.limit,
            task_manager=self.manager,
            log_samples=False,
            bootstrap_iters=0,  # bootstrapping forks the process, which is unsafe with JAX's threads
        )
        members = results.get("group_subtasks", {})

        def task_metrics(names: Iterable[str]) -> Iterator[tuple[str, dict[str, float]]]:
            """Yields each name with its numeric metrics, or its members' if it is only a heading."""
            for name in names:
                numeric = ((k, v) for k, v in results["results"][name].items() if isinstance(v, numbers.Real))
                scores: dict[str, Any] = {metric.removesuffix(",none"): value for metric, value in numeric}
                if members.get(name) and not main_metric(scores):
                    yield from task_metrics(members[name])
                else:
                    yield name, scores

        top_level = results["results"].keys() - {name for names in members.values() for name in names}
        named = [name for name in self.names if name in top_level]
        from_tags = sorted(top_level - set(self.names))
        return dict(task_metrics(named + from_tags))


def main_metric(scores: dict[str, float]) -> str:
    """Returns the metric that the table shows for a task, as NAME or NAME,FILTER, or "" if it has none."""
    metrics = [metric for metric in scores if metric != "sample_len"]  # which counts the questions
    preferred = [metric for name in METRICS for metric in metrics if metric.partition(",")[0] == name]
    return [*preferred, *metrics, ""][0]


def table(results: dict[str, Any]) -> Table:
    """Shows tasks in rows and models in columns, with the mean over tasks that count right answers."""
    scores_table = Table(title="Scores")
    scores_table.add_column("task", overflow="fold")
    scores_table.add_column("metric", overflow="fold")
    for folder in results:
        scores_table.add_column(folder, justify="right", overflow="fold")
    columns = [entry["scores"] for entry in results.values()]
    accuracies = []
    for task, scores in columns[0].items():
        main_name = main_metric(scores)
        # The last model may have failed before this task.
        by_model = [column.get(task, {}) for column in columns]
        # Some tasks give per cent.
        all_have_fractions = all(main_name in x and not x[main_name] > 1 for x in by_model)
        if main_name.partition(",")[0] in _ACCURACY_METRICS and all_have_fractions:
            accuracies.append([x[main_name] for x in by_model])
        for metric in _shown_metrics(scores, main_name):
            cells = (f"{x[metric]:.4f}" if metric in x else "-" for x in by_model)
            scores_table.add_row(task if metric == main_name else "", metric, *cells)
    if len(accuracies) > 1:
        means = [sum(shares) / len(accuracies) for shares in zip(*accuracies, strict=True)]
        scores_table.add_section()
        scores_table.add_row(f"mean of {len(accuracies)}", "", *(f"{mean:.4f}" for mean in means))
    return scores_table


def _shown_metrics(scores: dict[str, float], main: str) -> list[str]:
    """Returns the main metric with each of its filters, and for --tokens also perplexity and loss."""
    shown = [metric for metric in scores if metric.partition(",")[0] == main.partition(",")[0]] or [""]
    return [*shown, "perplexity", "loss"] if "tokens" in scores else shown


def command() -> None:
    run(main, Settings, __doc__)
