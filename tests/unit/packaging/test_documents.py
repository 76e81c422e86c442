"""The commands, links, messages and names in the documents exist."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from eagle_node.cli.arguments import parse_arguments
from eagle_node.cli.reference import commands_page
from eagle_node.common.errors import UsageError
from eagle_node.config.config import OPTIONS
from eagle_node.config.documents import options_page, reference_file
from eagle_node.config.load import load
from tests.support import ROOT, write

DOCUMENTS = [
    ROOT / "README.md",
    ROOT / "packaging" / "README.md",
    *sorted((ROOT / "docs").glob("*.md")),
    *sorted((ROOT / "examples").rglob("README.md")),
]
LINKING = sorted(
    {*DOCUMENTS, *ROOT.glob("*.md"), *ROOT.glob("examples/**/*.md"), *ROOT.glob("packaging/*.md")}
)
TROUBLESHOOTING = ROOT / "docs" / "troubleshooting.md"
ARCHITECTURE = ROOT / "docs" / "architecture.md"
THREATS = ROOT / "docs" / "threat-model.md"
OF_OTHERS = {
    "Address already in use",  # the kernel
    "Could not create temporary directory",  # PyInstaller
    "failed to map segment",  # the dynamic linker
    "GLIBC_… not found",  # the dynamic linker
    "Received HTTPS traffic on an HTTP port",  # aiohttp
    "unauthorized",  # registries, in OCI's list of codes
}
"""Messages in the troubleshooting tables that the program only passes on."""


def commands(text: str) -> Iterator[list[str]]:
    """The arguments of each call of the program, in code blocks and between backticks."""
    blocks = re.findall(r"^    (?:\./)?eagle-node ([a-z].*)$", text, re.MULTILINE)
    spans = re.findall(r"`eagle-node ([a-z][^`]*)`", text)
    for call in (*blocks, *spans):
        words = shlex.split(re.split(r"\s{2,}| [#>|] ?", call)[0].replace("[--json]", "--json"))
        yield [word for word in words if word not in ("…", "...")]


def test_the_generated_documents_are_up_to_date() -> None:
    """Run ``make docs`` if this fails."""
    assert (ROOT / "docs" / "options.md").read_text() == options_page()
    assert (ROOT / "docs" / "commands.md").read_text() == commands_page()
    assert (ROOT / "examples" / "config" / "reference.toml").read_text() == reference_file()


def test_the_program_takes_the_commands_of_all_documents() -> None:
    """None has an unknown name, action or option. A document may omit required arguments."""
    calls = [words for document in DOCUMENTS for words in commands(document.read_text())]
    names = {words[0] for words in calls}
    assert {"ca", "doctor", "get", "keys", "mirror", "preheat", "run", "status", "tui"} <= names
    for words in calls:
        assert _error([word for word in words if word != "--help"]) == "", words


@pytest.mark.parametrize("document", LINKING, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_lead_to_files_and_headings_that_exist(document: Path) -> None:
    for link in re.findall(r"\]\((?!https?://)([^)]+)\)", document.read_text()):
        name, _, anchor = link.partition("#")
        target = document.parent / name if name else document
        assert target.exists(), link
        if anchor:
            assert anchor in map(_anchor, re.findall(r"^#+ (.+)$", target.read_text(), re.M)), link


def test_the_readme_is_short_and_has_one_table() -> None:
    text = (ROOT / "README.md").read_text()
    assert len(text.split()) < 450
    assert text.count("\n|---") == 1
    assert "    make demo " in text
    assert "    make test " in text


def test_each_page_is_in_the_navigation_of_the_site() -> None:
    listed = re.findall(r"([\w-]+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert {path.name for path in (ROOT / "docs").glob("*.md")} <= set(listed)


def test_each_finding_is_listed() -> None:
    listed = re.findall(r"\]\((.+?\.sh)\)", (ROOT / "findings" / "README.md").read_text())
    assert sorted(listed) == sorted(path.name for path in (ROOT / "findings").glob("*.sh"))


def test_the_pages_for_operators_name_options_that_exist() -> None:
    pages = ("operations.md", "cluster.md", "api.md", "troubleshooting.md")
    text = "".join((ROOT / "docs" / page).read_text() for page in pages)
    named = set(re.findall(r"`([a-z]+(?:-[a-z]+)+)`", text))
    assert named - {"eagle-node"} <= set(OPTIONS), named - set(OPTIONS)
    assert {"cache-size", "upload-limit", "stale-if-error"} <= named


def test_every_symptom_has_a_command_and_a_remedy() -> None:
    """Each row of the troubleshooting tables has three cells with words in them."""
    text = TROUBLESHOOTING.read_text().partition("## Damaged state files")[0]
    rows = [line for line in text.splitlines() if line.startswith("| ") and "---" not in line]
    assert len(rows) > 25
    for row in rows:
        assert [bool(cell.strip()) for cell in row.strip("|").split("|")] == [True] * 3, row


def test_quoted_messages_are_the_programs_own() -> None:
    """Who searches the page for a message finds it: it says the same words as the program."""
    texts = "\n".join(_texts(ROOT / "eagle_node"))
    tables = TROUBLESHOOTING.read_text().partition("## Damaged state files")[0]
    symptoms = re.findall(r"^\| ([^|]*) \|", tables, re.MULTILINE)
    quoted = {each for symptom in symptoms for each in re.findall(r'"([^"]+)"', symptom)}
    assert quoted >= OF_OTHERS
    for message in quoted - OF_OTHERS:
        for part in re.split(r"…|;|\b[A-Z]+\b|\d+", message):
            assert part.strip() in texts, message


def test_the_path_of_a_pull_names_code_that_exists() -> None:
    """Each function or class is in the file beside it."""
    named = re.findall(r"`([A-Za-z_.]+)` in `([a-z_/]+\.py)`", ARCHITECTURE.read_text())
    assert len(named) > 10
    for name, path in named:
        scope: ast.AST = ast.parse((ROOT / "eagle_node" / path).read_text())
        for part in name.split("."):
            here = {getattr(each, "name", ""): each for each in ast.iter_child_nodes(scope)}
            assert part in here, f"{name} in {path}"
            scope = here[part]


def test_every_threat_names_tests_that_exist() -> None:
    """Each row of the threat model has one at least, and it is in the file beside it."""
    table = THREATS.read_text().partition("| attacker |")[2].partition("\n\n")[0]
    rows = table.splitlines()[2:]
    assert len(rows) > 10
    for row in rows:
        named = re.findall(r"`(test_\w+)` in `([\w/]+\.py)`", row)
        assert named, row
        for test, path in named:
            assert f"def {test}(" in (ROOT / "tests" / path).read_text(), f"{test} in {path}"


def test_the_configurations_on_the_page_of_sites_are_valid(tmp_path: Path) -> None:
    """``tests/integration/catalog`` runs its commands."""
    text = (ROOT / "docs" / "sites.md").read_text()
    blocks = re.findall(r"^    \[\[registry\]\]\n(?:    .*\n|\n)*", text, re.MULTILINE)
    assert len(blocks) >= 2
    for block in blocks:
        file = write(tmp_path / "config.toml", block)
        assert load({}, file=str(file), environment={}).registry
    for block in re.findall(r"^```toml\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        load({}, file=str(write(tmp_path / "config.toml", block)), environment={})


def _texts(package: Path) -> Iterator[str]:
    """Every text in the code of ``package``, without what is filled in."""
    for path in package.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.JoinedStr):
                parts = (p.value if isinstance(p, ast.Constant) else "\0" for p in node.values)
                yield "".join(map(str, parts))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value


def _anchor(heading: str) -> str:
    """The part of a link that leads to ``heading``, as GitHub makes it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def _error(words: list[str]) -> str:
    """Why the program would not take ``words``; one that a document shortens lacks nothing else."""
    try:
        parse_arguments(words)
    except UsageError as error:
        return "" if "are required" in str(error) else str(error)
    return ""
