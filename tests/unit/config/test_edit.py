"""Options are set in a file, and the rest of it stays."""

from __future__ import annotations

import tomllib

import pytest

from eagle_node.config.edit import with_options

TABLE = '# a block of others\n[[registry]]\nname = "r"\n# join = "in a table"\n'


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", 'join = ["a"]\n'),
        ('zone = "z"', 'join = ["a"]\nzone = "z"'),
        ('# Why.\n# join = ["x"]\nzone = "z"\n', '# Why.\njoin = ["a"]\nzone = "z"\n'),
        (
            '# join = "x"\n"join" = [\n "b",  # c\n]\n# End.\n',
            '# join = "x"\njoin = ["a"]\n# End.\n',
        ),
        ("join = [ 'a' ]  # same\n", "join = [ 'a' ]  # same\n"),
        (TABLE, 'join = ["a"]\n' + TABLE),
        ('zone = """\njoin = 1\n"""\n', 'zone = """\njoin = 1\n"""\njoin = ["a"]\n'),
    ],
)
def test_a_key_replaces_its_lines_or_its_example_or_is_added(before: str, after: str) -> None:
    assert with_options(before, {"join": ("a",)}) == after


def test_tables_are_inline_so_that_a_later_key_stays_outside_of_them() -> None:
    tables = [{"name": "r", "mirror": [{"url": "https://m", "resolves-tags": False}]}]
    text = with_options(TABLE, {"registry": tables}) + "zone = 'z'\n"
    assert tomllib.loads(text) == {"registry": tables, "zone": "z"}


def test_none_removes_a_key() -> None:
    assert (
        with_options('# Mine.\njoin = [\n"a"]\nzone = "z"\n', {"join": None})
        == '# Mine.\nzone = "z"\n'
    )
