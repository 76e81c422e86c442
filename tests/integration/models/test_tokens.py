"""The commands find the same token on a host as huggingface_hub."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.cli.download_model import hub_token
from eagle_node.common.errors import UsageError
from tests.support import write
from tests.support.model_clients import HuggingFace

LOGINS = "[oauth-work]\nhf_token = hf_100%_work\n[laptop]\nhf_token = hf_laptop\n"


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """``HF_HOME``, which has an active token and further logins. No variable has a token."""
    for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_TOKEN_PATH", "HF_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    write(tmp_path / "hf" / "token", "hf_active\n")
    write(tmp_path / "hf" / "stored_tokens", LOGINS)
    write(tmp_path / "other" / "token", "hf_other")
    write(tmp_path / "other" / "stored_tokens", LOGINS.replace("_work", "_elsewhere"))
    return tmp_path / "hf"


@pytest.mark.parametrize(
    ("env", "token"),
    [
        ({"HF_TOKEN": "", "HF_PROFILE": ""}, "hf_active"),
        ({"HF_TOKEN": "hf_new", "HUGGING_FACE_HUB_TOKEN": "hf_old"}, "hf_new"),
        ({"HUGGING_FACE_HUB_TOKEN": "hf_old"}, "hf_old"),
        ({"HF_PROFILE": "work", "HF_TOKEN": "hf_new"}, "hf_100%_work"),
        ({"HF_HOME": "~/other"}, "hf_other"),
        ({"HF_TOKEN_PATH": "$HOME/other/token", "HF_PROFILE": "work"}, "hf_100%_elsewhere"),
    ],
)
async def test_both_find_the_same_token(
    home: Path, monkeypatch: pytest.MonkeyPatch, env: dict[str, str], token: str
) -> None:
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    client = HuggingFace(home, "http://127.0.0.1:9", env={"HOME": str(home.parent), **env})
    assert hub_token() == await client.call("hub.get_token()") == token


@pytest.mark.parametrize("logins", [LOGINS, "hf_secret", "[oauth-laptop]\n"])
def test_a_profile_without_a_login_never_stands_for_another_token(
    home: Path, monkeypatch: pytest.MonkeyPatch, logins: str
) -> None:
    write(home / "stored_tokens", logins)
    monkeypatch.setenv("HF_PROFILE", "laptop")
    with pytest.raises(UsageError, match="HF_PROFILE='laptop' names no login") as raised:
        hub_token()
    assert "hf_secret" not in str(raised.value)
