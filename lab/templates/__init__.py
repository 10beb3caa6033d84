"""The Jinja2 templates of the lab's pages."""

from pathlib import Path

TEMPLATES = Path(__file__).parent
