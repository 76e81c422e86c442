"""``doctor`` checks ``HF_ENDPOINT``."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.cli.doctor import check_hub_endpoint
from eagle_node.config.config import Config


@pytest.mark.parametrize(
    ("endpoint", "level"),
    [
        ("http://127.0.0.1:14302/hf", "ok"),
        ("http://localhost:14302/hf/", "ok"),
        ("http://127.0.0.1:14302", "error"),
        ("http://[", "error"),
        ("http://127.0.0.1:1/hf", "warning"),
        ("https://hub.example", "warning"),
        ("", "warning"),
    ],
)
def test_the_endpoint_must_be_the_nodes_mirror(tmp_path: Path, endpoint: str, level: str) -> None:
    (tmp_path / "hub").mkdir()
    environment = {"HF_ENDPOINT": endpoint, "HF_HOME": str(tmp_path)}
    (found,) = check_hub_endpoint(Config(data_dir=tmp_path), environment)
    assert found.level == level
    assert level == "ok" or "export HF_ENDPOINT=http://127.0.0.1:14302/hf" in found.remedy


def test_a_user_without_models_is_told_nothing(tmp_path: Path) -> None:
    assert not check_hub_endpoint(Config(data_dir=tmp_path), {"HF_HOME": str(tmp_path)})
    assert not check_hub_endpoint(Config(data_dir=tmp_path), {"HF_HOME": "x" * 300})
