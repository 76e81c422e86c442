"""MkDocs hooks. The documents are written for the repository, and some links lead out of docs/."""

import posixpath
import re
from pathlib import Path

from mkdocs.structure.files import File

_ROOT = Path(__file__).parents[2]
_FROM_ROOT = {
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "security.md",
    "CHANGELOG.md": "changelog.md",
}
_LINK = re.compile(r"(!?\[([^\]]*)\])\((?!\w+:|#)([^)#]+)(#[^)]*)?\)")


def on_files(files, config):
    """Add the documents of the root directory, and the style sheet."""
    for source, page in _FROM_ROOT.items():
        files.append(File.generated(config, page, abs_src_path=str(_ROOT / source)))
    files.append(File.generated(config, "site.css", abs_src_path=str(_ROOT / ".ci/site/site.css")))
    return files


def on_page_markdown(markdown, page, config, files):
    """Point links to other files at the repository; without its address, keep only their text."""
    base = "" if page.file.src_uri in _FROM_ROOT.values() else "docs"

    def rewritten(match):
        label, text, link, anchor = match.groups("")
        path = posixpath.normpath(posixpath.join(base, link))
        if path in _FROM_ROOT or path.startswith("docs/"):
            return f"{label}({_FROM_ROOT.get(path, path.removeprefix('docs/'))}{anchor})"
        return f"{label}({config.repo_url}/tree/main/{path}{anchor})" if config.repo_url else text

    return _LINK.sub(rewritten, markdown)
