"""Gives mdBook the pages of the repository, with links that work on the site.

mdBook runs this program before each build. It passes its configuration and an empty book as JSON,
and renders the book that the program prints.
"""

import html
import json
import os
import shutil
import sys
from pathlib import Path

import lab
import navigation
import repository

IMAGE_SUFFIXES = {".gif", ".jpg", ".png", ".svg", ".webp"}

SOURCE_VIEW = """<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<h1 style="font: bold 1rem sans-serif">{title}</h1>
<pre style="overflow-x: auto">{content}</pre>
</html>
"""


class Site:
    def __init__(self, context):
        config = context["config"]
        # mdBook copies the files in this directory to the site.
        self.directory = Path(context["root"], config["book"]["src"])
        self.repository_url = config["output"]["html"].get("git-repository-url")
        self.commit = repository.git("rev-parse", "HEAD")

    def book(self):
        items = []
        for heading, pages in navigation.read().items():
            if heading:
                items.append({"PartTitle": heading})
            for page in pages:
                items.append(self.chapter(page, number=[len(items) + 1], parent_names=[]))
        return {"items": items}

    def chapter(self, page, number, parent_names):
        """Converts a page to mdBook's format. The sidebar nests chapters by their numbers."""
        content = repository.read_with_links(page.path, lambda target: self.url(page.path, target))
        if page.path == lab.SOURCE:
            content += lab.player_tags()
            for path in repository.files("docs/lab"):
                self.copy(path)
        children = []
        for position, child in enumerate(page.children, start=1):
            children.append(self.chapter(child, [*number, position], [page.title]))
        chapter = {
            "name": page.title,
            "content": content,
            "number": number,
            "sub_items": children,
            "path": str(chapter_path(page.path)),
            "source_path": str(page.path),
            "parent_names": parent_names,
        }
        return {"Chapter": chapter}

    def url(self, page, target):
        """Returns the URL of a file as seen from a page, and adds the file to the site if needed."""
        if target == lab.PAGE:
            return relative_url(page, lab.SOURCE)
        if target.suffix == ".md":
            return relative_url(page, chapter_path(target))
        if target.suffix in IMAGE_SUFFIXES:
            self.copy(target)
            return relative_url(page, target)
        if self.repository_url:
            kind = "tree" if (repository.ROOT / target).is_dir() else "blob"
            return f"{self.repository_url}/{kind}/{self.commit}/{target}"
        return relative_url(page, self.add_source_view(target))

    def add_source_view(self, source):
        """Adds a plain page that shows a file or lists a directory, and returns its path."""
        view = Path("source", f"{source}.html")
        if (repository.ROOT / source).is_dir():
            content = ""
            for path in repository.files(source):
                url = html.escape(relative_url(view, self.add_source_view(path)))
                name = html.escape(str(path.relative_to(source)))
                content += f'<a href="{url}">{name}</a>\n'
        else:
            text = (repository.ROOT / source).read_text(encoding="utf-8", errors="replace")
            content = html.escape(text)
        page = SOURCE_VIEW.format(title=html.escape(str(source)), content=content)
        self.destination(view).write_text(page, encoding="utf-8")
        return view

    def copy(self, path):
        shutil.copyfile(repository.ROOT / path, self.destination(path))

    def destination(self, path):
        destination = self.directory / path
        destination.parent.mkdir(parents=True, exist_ok=True)
        return destination


def chapter_path(page):
    return page.with_name("index.md") if page.name == "README.md" else page


def relative_url(page, target):
    return os.path.relpath(target, page.parent)


def main():
    # mdBook first asks whether the preprocessor supports the renderer. Exit code 0 means yes.
    if sys.argv[1:2] == ["supports"]:
        return
    context, _empty_book = json.load(sys.stdin)
    json.dump(Site(context).book(), sys.stdout)


if __name__ == "__main__":
    main()
