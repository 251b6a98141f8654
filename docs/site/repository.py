"""Lists the files of the repository, and finds the links in its pages.

All paths are relative to the root of the repository.
"""

import os
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# The first alternative consumes code blocks and spans, because `a[0](b)` in code is not a link.
CODE_OR_LINK = re.compile(
    r"""
    (?P<backticks>`+) .*? (?P=backticks)
    | \]\( (?P<file>[^\s:\#)]+) (?P<anchor>\#[^\s)]*)? \)
    """,
    re.VERBOSE | re.DOTALL,
)


def git(*arguments):
    return subprocess.check_output(["git", "-c", f"safe.directory={ROOT}", *arguments], cwd=ROOT, text=True).strip()


def files(pattern):
    """Returns the files that match a pattern or are in a directory, unless Git ignores them."""
    listing = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", pattern)
    return sorted(Path(name) for name in listing.split("\0") if (ROOT / name).is_file())


def read(path):
    return (ROOT / path).read_text(encoding="utf-8")


def resolve(page, link):
    """Returns the file or directory that a link on this page leads to."""
    target = Path(os.path.normpath(page.parent / link))
    if target.is_absolute() or ".." in target.parts or not (ROOT / target).exists():
        raise SystemExit(f"site: {page} links to {link}, which is not in the repository")
    return target


def linked_files(page):
    """Returns the files that a page links to, in the order of their first mention."""
    links = [match["file"] for match in CODE_OR_LINK.finditer(read(page)) if match["file"]]
    return list(dict.fromkeys(resolve(page, link) for link in links))


def read_with_links(page, url_of):
    """Returns the text of a page, in which each link to a file leads to `url_of(file)`."""

    def replace(match):
        if not match["file"]:
            return match[0]
        url = url_of(resolve(page, match["file"]))
        anchor = match["anchor"] or ""
        return f"]({url}{anchor})"

    return CODE_OR_LINK.sub(replace, read(page))
