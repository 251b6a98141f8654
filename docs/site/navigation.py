"""Reads the site's navigation from the headings and lists of docs/README.md."""

import re
from dataclasses import dataclass, field
from pathlib import Path

import repository

INDEX = Path("docs/README.md")
LIST_ITEM = re.compile(r"- \[(?P<title>.+?)\]\((?P<link>.+?)\)")


@dataclass
class Page:
    title: str
    path: Path
    children: list = field(default_factory=list)


def read():
    """Returns the pages under each heading. The first pages have the heading None."""
    heading = None
    parts = {heading: [Page("Overview", Path("README.md")), Page("Contents", INDEX)]}
    for line in repository.read(INDEX).splitlines():
        if line.startswith("## "):
            heading = line.removeprefix("## ")
            parts[heading] = []
        elif item := LIST_ITEM.match(line):
            path = repository.resolve(INDEX, item["link"])
            parts[heading].append(Page(item["title"], path, children_of(path)))
    check_complete(parts)
    return parts


def children_of(parent):
    """Returns the pages below the directory NAME that NAME.md or NAME/README.md links to."""
    directory = parent.parent if parent.name == "README.md" else parent.with_suffix("")
    children = []
    for path in repository.linked_files(parent):
        if path.suffix == ".md" and directory in path.parents and path != parent:
            first_line = repository.read(path).partition("\n")[0]
            title = first_line.removeprefix("# ").replace("`", "")
            children.append(Page(title, path))
    return children


def check_complete(parts):
    missing = set(repository.files("*.md"))
    for pages in parts.values():
        for page in pages:
            missing -= {page.path, *(child.path for child in page.children)}
    if missing:
        names = ", ".join(sorted(map(str, missing)))
        raise SystemExit(
            f"site: the navigation lacks {names}; "
            f"list each page in {INDEX}, or link to it from the index page of its directory"
        )
