"""Builds one lm-eval task of each kind from the validation split of Python's standard library.

| task | kind | asks |
|---|---|---|
| stdlib_word | loglikelihood | the last word of a docstring's first line |
| stdlib_docstring | multiple choice | which of four docstrings belongs to a function |
| stdlib_text | rolling log-likelihood | whole files, in bits per byte |
| stdlib_line | generated text | the rest of a line of code |

They compare checkpoints on a machine without a network. There are no published results for them.
"""

import ast
import json
import random
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scape_gasloc._files import replace_atomically
from scape_gasloc.data.corpus import split_of, stdlib_documents

_CHOICES = 4
_FILE_CHARACTERS = 4000
_CONTEXT_LINES = 6
_MEAN = {"aggregation": "mean", "higher_is_better": True}
_KINDS: dict[str, dict[str, Any]] = {
    "stdlib_word": {
        "output_type": "loglikelihood",
        "metric_list": [
            {"metric": "acc", **_MEAN},
            {"metric": "perplexity", "aggregation": "perplexity", "higher_is_better": False},
        ],
    },
    "stdlib_docstring": {
        "output_type": "multiple_choice",
        "doc_to_choice": "choices",
        "metric_list": [{"metric": "acc", **_MEAN}, {"metric": "acc_norm", **_MEAN}],
    },
    "stdlib_text": {
        "output_type": "loglikelihood_rolling",
        "metric_list": [
            {"metric": "bits_per_byte", "aggregation": "bits_per_byte", "higher_is_better": False},
            {"metric": "byte_perplexity", "aggregation": "weighted_perplexity", "higher_is_better": False},
        ],
    },
    "stdlib_line": {
        "output_type": "generate_until",
        "generation_kwargs": {"until": ["\n"], "do_sample": False, "max_gen_toks": 48},
        "metric_list": [{"metric": "exact_match", **_MEAN}],
    },
}
TASKS = tuple(_KINDS)


def write_tasks(folder: Path, most: int = 200) -> Path:
    """Writes the tasks with at most `most` questions each. Returns the folder, for lm-eval's include_path."""
    documents = [text for path, text in stdlib_documents() if split_of(path) == "validation"]
    functions = [function for text in documents for function in _documented_functions(text)]
    random.Random(0).shuffle(functions)
    questions = {
        "stdlib_word": [_last_word_question(*function) for function in functions],
        "stdlib_docstring": _docstring_questions(functions),
        "stdlib_text": [{"prompt": "", "answer": text[:_FILE_CHARACTERS]} for text in documents],
        "stdlib_line": [question for text in documents for question in _line_questions(text)],
    }
    for name, task_questions in questions.items():
        random.Random(1).shuffle(task_questions)  # so that the first `most` are a sample, and always the same
        data_file = (folder / f"{name}.jsonl").absolute()
        with replace_atomically(data_file) as file:
            file.writelines(json.dumps(question).encode() + b"\n" for question in task_questions[:most])
        config = {
            "task": name,
            "dataset_path": "json",
            "dataset_kwargs": {"data_files": {"validation": str(data_file)}},
            "validation_split": "validation",
            "doc_to_text": "prompt",
            "doc_to_target": "answer",
            "target_delimiter": "",
            "metadata": {"version": 1.0},
            **_KINDS[name],
        }
        with replace_atomically(folder / f"{name}.yaml") as file:
            file.write(json.dumps(config, indent=1).encode())  # JSON is also YAML.
    return folder


def _documented_functions(text: str) -> Iterator[tuple[str, str]]:
    """Yields the head of each function that has a docstring, up to its quotes, and the docstring's first line."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Some sources use outdated syntax.
        try:
            tree = ast.parse(text)
        except SyntaxError, ValueError:  # Some files have errors on purpose, for the library's tests.
            return
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef):
            line = (ast.get_docstring(node) or "").partition("\n")[0].strip()
            if len(line.split()) >= 4:
                yield f'def {node.name}({ast.unparse(node.args)}):\n    """', line


def _last_word_question(head: str, line: str) -> dict[str, Any]:
    before, _, last = line.rpartition(" ")
    return {"prompt": head + before, "answer": f" {last}"}


def _docstring_questions(functions: list[tuple[str, str]]) -> list[dict[str, Any]]:
    """Returns a question for each function: its docstring is at a random place among three random others."""
    rng, lines = random.Random(2), sorted({line for _, line in functions})
    questions = []
    for head, line in functions:
        choices = rng.sample([other for other in lines if other != line], _CHOICES - 1)
        answer = rng.randrange(_CHOICES)
        choices.insert(answer, line)
        questions.append({"prompt": head, "choices": choices, "answer": answer})
    return questions


def _line_questions(text: str) -> Iterator[dict[str, Any]]:
    """Yields questions for the rest of a return, import or raise, after its first word and the lines before it."""
    lines = text.split("\n")
    for number, line in enumerate(lines):
        first, _, rest = line.strip().partition(" ")
        if number >= _CONTEXT_LINES and first in ("return", "import", "from", "raise") and 2 < len(rest) < 40:
            before = "\n".join(lines[number - _CONTEXT_LINES : number])
            indent = line[: len(line) - len(line.lstrip())]
            yield {"prompt": f"{before}\n{indent}{first}", "answer": f" {rest}"}
