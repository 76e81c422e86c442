"""``doctor`` checks ``HF_ENDPOINT``."""

from __future__ import annotations

from pathlib import Path

import pytest

from eagle_node.cli.doctor import check_hub_endpoint
from eagle_node.config.config import Config
from eagle_node.config.load import load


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


NODE = "http://localhost:14302"


@pytest.mark.parametrize(
    ("variables", "settings", "level"),
    [
        ({"HTTPS_PROXY": NODE}, {}, "ok"),
        ({"https_proxy": "127.0.0.1:14302", "HTTPS_PROXY": "proxy.example:3128"}, {}, "ok"),
        ({"HTTPS_PROXY": "http://proxy.example:14302"}, {}, "warning"),
        ({"HTTPS_PROXY": NODE, "NO_PROXY": "localhost,.huggingface.co"}, {}, "warning"),
        ({"HTTPS_PROXY": NODE}, {"intercept-host": ["ghcr.io"]}, "warning"),
        ({"HTTPS_PROXY": NODE}, {"hub-url": ["https://hub.example"]}, "warning"),
    ],
)
def test_a_proxy_that_intercepts_the_hub_needs_no_endpoint(
    tmp_path: Path, variables: dict[str, str], settings: dict[str, list[str]], level: str
) -> None:
    (tmp_path / "hub").mkdir()
    options = {"data-dir": str(tmp_path), "intercept-host": ["huggingface.co"], **settings}
    config = load(options, file=None, environment={})
    (found,) = check_hub_endpoint(config, {"HF_HOME": str(tmp_path), **variables})
    assert found.level == level


def test_a_user_without_models_is_told_nothing(tmp_path: Path) -> None:
    assert not check_hub_endpoint(Config(data_dir=tmp_path), {"HF_HOME": str(tmp_path)})
    assert not check_hub_endpoint(Config(data_dir=tmp_path), {"HF_HOME": "x" * 300})
