"""Writes the generated pages of docs/reference, and the chart's schema (`make docs`)."""

from tools.chart_engines import ENGINES_FILE, render_engines
from tools.chart_schema import SCHEMA_FILE, render_schema
from tools.docs_reference.pages import render_pages

for page, content in render_pages().items():
    page.write_text(content, encoding="utf-8")
SCHEMA_FILE.write_text(render_schema(), encoding="utf-8")
ENGINES_FILE.write_text(render_engines(), encoding="utf-8")
