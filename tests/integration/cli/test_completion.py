"""Completion in real shells, and the manual in a real formatter."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import sys
from pathlib import Path

import pytest

from eagle_node.cli.main import main
from tests.support.process import run

COMMAND = [sys.executable, "-m", "eagle_node"]


LINES = {
    "eagle-node mir": ["mirror"],
    "eagle-node mirror un": ["uninstall"],
    "eagle-node mirror install --dr": ["--dry-run"],
    "eagle-node mirror install --runtime ": [
        "containerd",
        "crio",
        "docker",
        "k3s",
        "podman",
        "rke2",
    ],
    "eagle-node run --log-format ": ["json", "text"],
    "eagle-node run --upload-l": ["--upload-limit"],
    "eagle-node completion z": ["zsh"],
}
"""Typed lines and their completions."""


@pytest.fixture
def script(
    request: pytest.FixtureRequest, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> Path:
    """The completion script of a shell, in a file."""
    assert main(["completion", request.param]) == 0
    path = tmp_path / "_eagle-node"
    path.write_text(capsys.readouterr().out)
    return path


async def in_bash(path: Path, *lines: str) -> list[list[str]]:
    """The completions of each line."""
    code = [f"source {path}", "complete=$(complete -p eagle-node | grep -o -- '-F [^ ]*')"]
    code.append("complete=${complete#-F }")
    for line in lines:
        words = line.replace("=", " = ").split(" ")
        code += [
            f"COMP_WORDS=({' '.join(json.dumps(word) for word in words)})",
            f"COMP_CWORD={len(words) - 1}; COMPREPLY=(); $complete",
            'echo "${COMPREPLY[@]}"',
        ]
    done = await run(["bash", "--norc", "-c", "\n".join(code)])
    return [sorted(each.split()) for each in done.stdout.splitlines()]


async def in_fish(path: Path, *lines: str) -> list[list[str]]:
    """The completions of each line."""
    offers = [f"echo (complete -C {json.dumps(line)} | string split -f1 \\t)" for line in lines]
    code = [f"source {path}", *offers]
    env = {"HOME": str(path.parent)}
    done = await run(["fish", "--no-config", "-c", "\n".join(code)], env=env)
    return [sorted(each.split()) for each in done.stdout.splitlines()]


@pytest.mark.parametrize("script", ["bash"], indirect=True)
async def test_bash_completes(script: Path) -> None:
    """Commands, actions, options, values where there are few, and files."""
    assert await in_bash(script, *LINES) == list(LINES.values())
    (script.parent / "node.toml").write_text("")
    prefix = str(script.parent / "node.to")
    assert await in_bash(script, f"eagle-node run --config {prefix}") == [[f"{prefix}ml"]]


@pytest.mark.parametrize("script", ["fish"], indirect=True)
async def test_fish_completes(script: Path) -> None:
    assert await in_fish(script, *LINES) == list(LINES.values())


@pytest.mark.parametrize("script", ["zsh"], indirect=True)
async def test_zsh_completes_on_a_terminal(script: Path, tmp_path: Path) -> None:
    (tmp_path / ".zshrc").write_text(
        f"PS1='ready> '; fpath=({script.parent} $fpath); autoload -Uz compinit; compinit -u -D\n"
    )
    controller, terminal = pty.openpty()
    child = await asyncio.create_subprocess_exec(
        *["setpriv", "--pdeathsig", "KILL", "--", "zsh", "-i"],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env={**os.environ, "ZDOTDIR": str(tmp_path), "HOME": str(tmp_path), "TERM": "dumb"},
        start_new_session=True,
    )
    os.close(terminal)
    shown = asyncio.Queue[bytes]()
    os.set_blocking(controller, False)
    loop = asyncio.get_running_loop()
    loop.add_reader(controller, lambda: shown.put_nowait(os.read(controller, 4096)))

    async def until_shown(text: bytes) -> None:
        seen = b""
        async with asyncio.timeout(60):
            while text not in seen:
                seen += await shown.get()

    try:
        await until_shown(b"ready> ")
        os.write(controller, b"eagle-node mir\t")
        await until_shown(b"ror ")
        os.write(controller, b"install --runtime conta\t")
        await until_shown(b"inerd")
    finally:
        loop.remove_reader(controller)
        child.kill()
        await child.wait()
        os.close(controller)


async def test_the_manual_is_well_formed(tmp_path: Path) -> None:
    """The formatter has nothing to warn of, and shows every command."""
    page = tmp_path / "eagle-node.1"
    page.write_text((await run([*COMMAND, "man"])).stdout)
    done = await run(["groff", "-man", "-ww", "-Tutf8", "-P-cbou", str(page)])
    assert done.stderr == ""
    for words in ("eagle-node mirror install", "--upload-limit SIZE", "exit codes"):
        assert words in done.stdout
