"""Settings of Sphinx. Its source is the whole repository, so that links are the same as in Git."""

from nextscale import __version__

project = "nextscale"
release = __version__
copyright = "The nextscale authors"

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "docs/index"
include_patterns = [
    "docs/**",
    "*.md",
    "benchmarks/**.md",
    "*/weights/README.md",
    "lab/README.md",
    "packing/README.md",
]
exclude_patterns = [".*", "build", "workspace", "README.md", "docs/tools"]
myst_heading_anchors = 3
smartquotes = False  # they would convert the dashes of options
default_role = "code"  # docstrings quote names as in Markdown
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"

html_theme = "furo"
html_title = f"nextscale {release}"
html_extra_path = ["index.html"]
html_copy_source = False
