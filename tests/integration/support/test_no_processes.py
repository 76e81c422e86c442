"""The selection of ``make quick``."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.process import run

TESTS = """
import contextlib, os, subprocess

def test_computes():
    pass

def test_starts_a_program(tmp_path):
    subprocess.run(["touch", {witness!r}])

def test_hides_the_refusal():
    with contextlib.suppress(BaseException):
        os.system("touch " + {witness!r})
    assert False
"""


async def test_tests_that_start_a_process_are_left_out_and_start_none(tmp_path: Path) -> None:
    witness = tmp_path / "witness"
    (tmp_path / "test_some.py").write_text(TESTS.format(witness=str(witness)))
    plugin = ("-p", "tests.support.no_processes")
    env = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = await run([sys.executable, "-m", "pytest", *plugin, str(tmp_path)], env=env)
    assert "1 passed, 2 left to make test" in done.stdout
    assert not witness.exists()
