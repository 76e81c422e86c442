"""``init`` beside other programs that change the host's files."""

from __future__ import annotations

import asyncio
import tomllib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from eagle_node.cli.config_files import INIT_FILE, ConfigFiles
from eagle_node.cli.join import KEY_FILE
from eagle_node.cli.main import main
from eagle_node.security.cluster_key import format_keys, load_key_file, new_key
from tests.support import write
from tests.support.waiting import until

CONFIG = Path("config.toml")


@asynccontextmanager
async def waiting_init(caplog: pytest.LogCaptureFixture, *, status: int) -> AsyncIterator[None]:
    """The command has read the files before the block, and writes them after it."""
    words = ["init", f"--config={CONFIG}", "--data-dir=data", "--advertise=127.0.0.1"]
    with ConfigFiles(str(CONFIG)).locked():
        command = asyncio.create_task(asyncio.to_thread(main, words))
        await until(lambda: "waiting for the process that has locked" in caplog.text)
        yield
    assert await command == status


async def test_options_that_are_written_meanwhile_stay(caplog: pytest.LogCaptureFixture) -> None:
    async with waiting_init(caplog, status=0):
        own = write(CONFIG, "zone = 'a'\n")
        drop_in = write(Path("conf.d", INIT_FILE), "name = 'b'\n")
    assert own.read_text() == "zone = 'a'\n"
    assert tomllib.loads(drop_in.read_text()).items() >= {"name": "b", "role": "auto"}.items()


async def test_a_key_that_is_written_meanwhile_stays(
    caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = new_key()
    async with waiting_init(caplog, status=1):
        write(KEY_FILE, format_keys(keys)).chmod(0o600)
    assert "cluster.key has just been changed" in capsys.readouterr().err
    assert load_key_file(KEY_FILE) == keys
