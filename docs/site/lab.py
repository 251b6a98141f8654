"""Prints docs/lab.html: the lab with its player, as a page that opens from a clone.

mdBook renders docs/lab.md as it does for the site, but into the template lab.hbs.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

import repository

SOURCE = Path("docs/lab.md")
PAGE = Path("docs/lab.html")


def player_tags():
    """Returns the HTML that loads the player, and after it the recordings."""
    scripts = repository.files(":(glob)docs/lab/*.js") + repository.files("docs/lab/recordings")
    tags = '\n<link rel="stylesheet" href="lab/player.css">\n'
    for script in scripts:
        tags += f'<script defer src="{script.relative_to(PAGE.parent)}"></script>\n'
    return tags


def render():
    files = {
        "src/SUMMARY.md": "[Lab](lab.md)",
        "src/lab.md": repository.read(SOURCE) + player_tags(),
        "theme/index.hbs": repository.read("docs/site/lab.hbs"),
        "book.toml": "output.html.smart-punctuation = false",
    }
    with tempfile.TemporaryDirectory() as book:
        for name, content in files.items():
            path = Path(book, name)
            path.parent.mkdir(exist_ok=True)
            path.write_text(content, encoding="utf-8")
        subprocess.run(["mdbook", "build", book], check=True)
        page = Path(book, "book/lab.html").read_text(encoding="utf-8")
    # mdBook links to the other pages as HTML, but a clone has only their Markdown.
    return re.sub(r'(href="(?!lab\.html)[^":#]+)\.html', r"\1.md", page)


if __name__ == "__main__":
    sys.stdout.buffer.write(render().encode())
