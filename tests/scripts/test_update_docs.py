"""The README and the pages of benchmarks show what docs/results says."""

import re

import pytest

from scripts.bench import update_docs

TEXT = "".join(page.read_text(encoding="utf-8") for page in update_docs.PAGES)


def test_the_pages_show_the_committed_results():
    assert update_docs.main(["--check"]) == 0


def test_every_table_stands_once():
    shown = re.findall(r"<!-- end (\w+) -->", TEXT)
    assert sorted(shown) == sorted(update_docs.TABLES)


def test_every_stored_plot_is_shown():
    assert [x for x in update_docs.RESULTS.glob("*/*.png") if f"{x.parent.name}/{x.name})" not in TEXT] == []


def test_an_unknown_table_is_an_error():
    with pytest.raises(ValueError, match="there is no table comm"):
        update_docs.fill_tables("<!-- table comm -->\n<!-- end comm -->")


def test_an_old_table_is_found_and_replaced():
    old = TEXT.replace("| dense AdamW | 1 | 2", "| dense AdamW | 1 | 3")
    assert old != TEXT and update_docs.fill_tables(old) == TEXT
