"""The Jinja2 templates of all pages."""

from pathlib import Path

TEMPLATES = Path(__file__).parent
