"""Completion in real shells, and the manual in a real formatter."""

from __future__ import annotations

import shlex
from pathlib import Path

from tests.support import write
from tests.support.node import EAGLE_NODE
from tests.support.process import run
from tests.support.terminal import terminal

LINES = {
    "eagle-node mir": "mirror",
    "eagle-node mirror un": "uninstall",
    "eagle-node mirror install --dry": "--dry-run",
    "eagle-node mirror install --runtime ": "buildkit containerd crio docker k3s podman rke2",
    "eagle-node run --log-format ": "json text",
    "eagle-node run --upload-l": "--upload-limit",
    "eagle-node completion z": "zsh",
}
"""Typed lines and their completions."""


async def script(shell: str, directory: Path) -> Path:
    return write(directory / "_eagle-node", (await run([*EAGLE_NODE, "completion", shell])).stdout)


def offers(output: str) -> list[str]:
    return [" ".join(sorted(line.split())) for line in output.splitlines()]


async def test_bash_completes_commands_options_values_and_files(tmp_path: Path) -> None:
    path = await script("bash", tmp_path)
    lines = LINES | {f"eagle-node run --config {tmp_path}/_ea": str(path)}
    code = [f"source {path}", "complete=$(complete -p eagle-node | grep -o -- '-F [^ ]*')"]
    for words in (line.split(" ") for line in lines):
        code.append(f"COMP_WORDS=({shlex.join(words)}); COMP_CWORD={len(words) - 1}")
        code.append('COMPREPLY=(); ${complete#-F }; echo "${COMPREPLY[@]}"')
    done = await run(["bash", "--norc", "-c", "\n".join(code)])
    assert offers(done.stdout) == list(lines.values())


async def test_fish_completes(tmp_path: Path) -> None:
    code = [f"source {await script('fish', tmp_path)}"]
    code += [f"echo (complete -C '{line}' | string split -f1 \\t)" for line in LINES]
    done = await run(["fish", "--no-config", "-c", "\n".join(code)], env={"HOME": str(tmp_path)})
    assert offers(done.stdout) == list(LINES.values())


async def test_zsh_completes_on_a_terminal(tmp_path: Path) -> None:
    await script("zsh", tmp_path)
    setup = f"PS1='ready> '; fpath=({tmp_path} $fpath); autoload -Uz compinit; compinit -u -D\n"
    (tmp_path / ".zshrc").write_text(setup)
    async with terminal(tmp_path, ["env", f"ZDOTDIR={tmp_path}", "zsh", "-i"]) as shell:
        await shell.shows("ready>")
        await shell.type("eagle-node mir", "Tab", "install --runtime conta", "Tab")
        await shell.shows("eagle-node mirror install --runtime containerd")


async def test_the_manual_is_well_formed(tmp_path: Path) -> None:
    """The formatter has nothing to warn of, and shows every command."""
    page = write(tmp_path / "eagle-node.1", (await run([*EAGLE_NODE, "man"])).stdout)
    done = await run(["groff", "-man", "-ww", "-Tutf8", "-P-cbou", str(page)])
    assert done.stderr == ""
    for words in ("eagle-node mirror install", "--upload-limit SIZE", "exit codes"):
        assert words in done.stdout
