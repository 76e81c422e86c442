"""What `prepare` does without a cluster. tests/kubernetes has the rest."""

from __future__ import annotations

import ssl
import sys
import tomllib
from pathlib import Path

import pytest

from eagle_node.kubernetes.host import CA_FILE, CONFIG_FILE, prepare
from tests.support import write
from tests.support.certificates import issue
from tests.support.process import run


async def test_the_hosts_certificates_are_found_behind_absolute_links(tmp_path: Path) -> None:
    """As on Red Hat's systems. A damaged certificate does not spoil the others."""
    authority = issue(tmp_path).authority.read_text()
    damaged = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    host = tmp_path / "host"
    write(host / "etc/extracted/bundle.pem", damaged + authority)
    (host / "etc/pki/tls/certs").mkdir(parents=True)
    (host / "etc/pki/tls/certs/ca-bundle.crt").symlink_to("/etc/extracted/bundle.pem")
    source = write(tmp_path / "source.toml", "")
    await prepare(source, tmp_path, host="", root=host, uses_cluster_dns=False)
    trusted = ssl.create_default_context(cafile=tmp_path / CA_FILE).get_ca_certs(binary_form=True)
    assert ssl.PEM_cert_to_DER_cert(authority) in trusted


async def test_certificates_that_the_pod_cannot_see_are_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """As on SUSE's systems. The pod has only the host's /etc."""
    (tmp_path / "host/etc/ssl").mkdir(parents=True)
    (tmp_path / "host/etc/ssl/certs").symlink_to("/var/lib/ca-certificates/pem")
    source = write(tmp_path / "source.toml", "")
    await prepare(source, tmp_path, host="", root=tmp_path / "host", uses_cluster_dns=False)
    assert "the host has none in /etc" in capsys.readouterr().out


async def test_a_key_of_the_configuration_is_not_replaced(tmp_path: Path) -> None:
    source = write(tmp_path / "source.toml", 'dns-server = "192.0.2.53"\n')
    await prepare(source, tmp_path, host="", root=None, uses_cluster_dns=True)
    assert tomllib.loads((tmp_path / CONFIG_FILE).read_text()) == {"dns-server": "192.0.2.53"}


async def test_neither_a_node_nor_the_waiting_agent_imports_the_client_library() -> None:
    script = "import sys, eagle_node.app.app, eagle_node.cli.kubernetes; print(*sys.modules)"
    modules = (await run([sys.executable, "-c", script])).stdout.split()
    assert {"lightkube", "httpx2"}.isdisjoint(modules)
