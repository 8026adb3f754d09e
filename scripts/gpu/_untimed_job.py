"""Checks the kernels or prepares the text, as a job of scripts/gpu/hour.py.

    python -m scripts.gpu._untimed_job kernels FLAGS OF check.py...
    python -m scripts.gpu._untimed_job text FOLDER VOCAB_SIZE MEGABYTES
"""

import collections
import json
import subprocess
import sys
from pathlib import Path

from scripts.gpu._jobs import Result, report


def check_kernels(*flags: str) -> Result:
    """Counts the comparisons of scripts/gpu/check.py by their status, and lists those that failed."""
    out = Path("gpu_check.json")
    command = [sys.executable, "-m", "scripts.gpu.check", "--untimed", "--out", str(out), *flags]
    code, found = subprocess.run(command).returncode, json.loads(out.read_text())
    counts = collections.Counter(f"{row['implementation']} {row['status']}" for row in found["checks"])
    problems = [row for row in found["checks"] if row["status"] in ("wrong", "error")] + found["errors"]
    error = {"error": f"{len(problems)} checks failed, and {len(found['unchecked'])} operations had none"}
    return {"checks": counts, "problems": problems, "unchecked": found["unchecked"]} | (error if code else {})


def prepare_text(folder: str, vocab_size: str, megabytes: str) -> Result:
    """Trains a tokenizer on the Python sources in a folder, and writes their tokens to ./text."""
    flags = ["--source", folder, "--files", "*.py", "--tokenizer", f"train:{vocab_size}", "--out", "text"]
    flags += ["--max-text-mb", megabytes, "--train-text-mb", "20", "--max-document-mb", "0.25", "--encoding", "utf-8"]
    subprocess.run([sys.executable, "-m", "scape_gasloc", "prepare", *flags, "--validation-fraction", "0.05"], check=True)
    parts = json.loads(Path("text/manifest.json").read_text())["parts"]
    return {"tokens": parts["train"]["tokens"], "parts": parts}


if __name__ == "__main__":
    report((check_kernels if sys.argv[1] == "kernels" else prepare_text)(*sys.argv[2:]))
