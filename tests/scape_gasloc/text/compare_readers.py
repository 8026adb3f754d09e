"""Prepares Python's standard library, saved in many forms, by this checkout and by another. Prints tokens and CPU time.

python -m tests.scape_gasloc.text.compare_readers OTHER_CHECKOUT
"""

import csv
import gzip
import io
import json
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from tests.scape_gasloc.prepare.test_chats import by_columns, lines, parquet

PREPARE = """
import pathlib, sys, time, pyarrow.parquet
from scape_gasloc.prepare import Settings, prepare
source, out, separator = sys.argv[1:]
began = time.process_time()
parts = prepare(Settings(source=source, out=pathlib.Path(out), separator=separator, workers=1))["parts"]
print("".join(x["blake2b"]["tokens"] for x in parts.values()), time.process_time() - began)
"""


def forms(texts):
    records = [{"id": i, "text": text} for i, text in enumerate(texts)]

    def table(delimiter):
        csv.writer(file := io.StringIO(), delimiter=delimiter).writerows(
            [records[0], *map(dict.values, records)]
        )
        return file.getvalue()

    prose = "\n\n".join(texts)
    yield "plain.txt", prose.encode()
    yield "utf16-crlf.txt", prose.replace("\n", "\r\n").encode("utf-16")
    yield "bom-cr.txt", prose.replace("\n", "\r").encode("utf-8-sig")
    yield "plain.jsonl", lines(records)
    yield (
        "bom-empty-rows.jsonl.gz",
        gzip.compress(b"\xef\xbb\xbf" + lines(records).replace(b"\n", b"\r\n\r\n"), 1),
    )
    yield "array.json", json.dumps(records).encode()
    yield "utf16-indented.json", json.dumps({"data": records}, indent=1, ensure_ascii=False).encode("utf-16")
    yield "pandas.json", by_columns(records)
    yield "plain.csv", table(",").encode()
    yield "title-semicolons.csv", f"Sources;\r\n\r\n{table(';')};\r\n".encode("utf-8-sig")
    yield "utf16.tsv", table("\t").encode("utf-16")
    yield "plain.parquet", parquet(records)


if __name__ == "__main__":
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    paragraphs = [x for path in files for x in path.read_text(encoding="utf-8").split("\n\n") if x.strip()]
    print("| file | MB | same tokens | other, s | this, s |\n|---|---|---|---|---|")
    for name, data in forms(8 * paragraphs):
        with tempfile.TemporaryDirectory() as folder:
            (source := Path(folder, name)).write_bytes(data)
            results = []
            for i, checkout in enumerate((sys.argv[1], Path(__file__).parents[3])):
                arguments = [source, Path(folder, str(i)), "\n\n" * name.endswith(".txt")]
                results.append(
                    subprocess.check_output([sys.executable, "-c", PREPARE, *arguments], cwd=checkout).split()
                )
        (theirs, their_secs), (ours, our_secs) = results
        print(
            f"| {name} | {len(data) / 1e6:.0f} | {theirs == ours} | {float(their_secs):.1f} | {float(our_secs):.1f} |"
        )
