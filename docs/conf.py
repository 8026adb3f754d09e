"""Sphinx's settings for `make docs`.

The source folder is the repository's root, so that a relative link means the same in the site as in the Markdown.
"""

import sys
from pathlib import Path

from scape_gasloc import __version__ as release

sys.path.insert(0, str(Path(__file__).parent))

project = "scape-gasloc"
author = "the scape-gasloc contributors"
root_doc = "docs/index"
include_patterns = ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "docs/**.md", "notebooks/*.ipynb"]
exclude_patterns = [".*", "build", "data", "runs", "docs/results"]

extensions = [
    "_generate",
    "myst_nb",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.mathjax",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx-mathjax-offline",
    "sphinx_copybutton",
]
myst_enable_extensions = ["dollarmath"]
myst_heading_anchors = 4
nb_execution_mode = "off"
smartquotes = False  # which would turn --flag into a dash

default_role = "py:obj"  # `name` in a docstring is code, and a link if the name is public
add_module_names = False
autodoc_typehints = "none"
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
autosummary_generate = False
# Napoleon would take the words before a colon in "Returns", and all but the last of several attributes, for a type.
napoleon_custom_sections = ["Returns", ("Attributes", "params_style")]
toc_object_entries_show_parents = "hide"

html_theme = "sphinx_book_theme"
html_title = f"{project} {release}"
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_show_copyright = False
html_theme_options = {"use_download_button": False, "show_toc_level": 2, "navbar_persistent": []}
