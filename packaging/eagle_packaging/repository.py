"""Signed repositories for apt and dnf: files that any web server can serve, at any address.

``python -m eagle_packaging.repository DIRECTORY PACKAGE...`` makes them of any packages, such as
those of two architectures or of several releases.
"""

from __future__ import annotations

import argparse
import gzip
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from eagle_packaging.place import NAME, OLDEST, BuildError, run

PUBLIC_KEY = f"{NAME}.asc"
KEY_VARIABLE = "SIGNING_KEY"
_TOOLS = {
    "gpg": "gnupg",
    "apt-ftparchive": "apt-utils",
    "createrepo_c": "createrepo-c",
    "rpmsign": "rpm",
}
"""The programs that are needed, and their Debian packages."""


def signing_key(environment: Mapping[str, str]) -> Path:
    """The file with the secret OpenPGP key: ``SIGNING_KEY``, else one that is made once.

    That one is outside of the project, so it outlasts ``make clean``. Raises `BuildError`.
    """
    if named := environment.get(KEY_VARIABLE):
        if not os.path.isfile(named):
            raise BuildError(f"{KEY_VARIABLE}={named} is no file; see docs/release.md")
        return Path(named)
    base = Path(environment.get("XDG_DATA_HOME") or Path.home() / ".local" / "share")
    path = base / f"{NAME}-release" / "signing-key.asc"
    if not path.exists():
        with _keyring() as home:
            # The rpm of RHEL 8 verifies only RSA.
            _gpg(home, "--quick-generate-key", f"{NAME} packages", "rsa3072", "sign", "never")
            _gpg(home, "--armor", "--output", home / "secret.asc", "--export-secret-keys")
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.touch(mode=0o600)
            path.write_bytes((home / "secret.asc").read_bytes())
        print(f"{path} is a new signing key. Keep it: hosts refuse a release with another one")
    return path


def build_repositories(packages: Sequence[Path], target: Path, key: Path) -> None:
    """Replace ``target`` with ``apt/``, ``rpm/`` and the public key. Raises `BuildError`."""
    debs = [each for each in packages if each.suffix == ".deb"]
    rpms = [each for each in packages if each.suffix == ".rpm"]
    if target.exists() and any(target.iterdir()) and not (target / PUBLIC_KEY).exists():
        raise BuildError(f"{target} has other files than a repository; name another directory")
    with _keyring() as home, tempfile.TemporaryDirectory() as scratch:
        made = Path(scratch, "repository")  # the packages may be in the target
        made.mkdir()
        _gpg(home, "--import", key.resolve())
        _gpg(home, "--armor", "--output", made / PUBLIC_KEY, "--export")
        if debs:
            _write_apt(_filled(made / "apt", debs), home)
        if rpms:
            _write_rpm(_filled(made / "rpm", rpms), home)
        for path in (made, *made.rglob("*")):
            path.chmod(0o755 if path.is_dir() else 0o644)
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(made, target)


def _filled(directory: Path, packages: Sequence[Path]) -> Path:
    directory.mkdir()
    for each in packages:
        shutil.copyfile(each, directory / each.name)
    return directory


def _write_apt(directory: Path, home: Path) -> None:
    """A flat repository (sources.list(5)): one index for all architectures and distributions."""
    index = _run(["apt-ftparchive", "-qq", "packages", "."], directory).encode()
    (directory / "Packages").write_bytes(index)
    (directory / "Packages.gz").write_bytes(gzip.compress(index, mtime=0))
    fields = [f"-oAPT::FTPArchive::Release::{field}={NAME}" for field in ("Origin", "Label")]
    release = directory / "Release"
    release.write_text(_run(["apt-ftparchive", "-qq", *fields, "release", "."], directory))
    _gpg(home, "--output", directory / "InRelease", "--clearsign", release)


def _write_rpm(directory: Path, home: Path) -> None:
    """dnf checks each package with ``gpgcheck``, and the index with ``repo_gpgcheck``."""
    listed = _gpg(home, "--list-secret-keys", "--with-colons").splitlines()
    fingerprints = [line.split(":")[9] for line in listed if line.startswith("fpr:")]
    if not fingerprints:
        raise BuildError(f"{KEY_VARIABLE} holds no secret key; see docs/release.md")
    macros = {"_gpg_name": fingerprints[0], "_gpg_path": home, "__gpg": shutil.which("gpg")}
    defined = [f"--define={name} {value}" for name, value in macros.items()]
    _run(["rpmsign", *defined, "--addsign", *sorted(directory.glob("*.rpm"))], directory)
    _run(["createrepo_c", "--quiet", "--general-compress-type=gz", "."], directory)
    _gpg(home, "--armor", "--detach-sign", directory / "repodata" / "repomd.xml")


@contextmanager
def _keyring() -> Iterator[Path]:
    """An empty home directory of GnuPG. Its agent ends with the block."""
    if missing := [package for tool, package in _TOOLS.items() if not shutil.which(tool)]:
        raise BuildError(f"the repositories need: apt install {' '.join(missing)}")
    with tempfile.TemporaryDirectory() as home:
        try:
            yield Path(home)
        finally:
            _run(["gpgconf", "--homedir", home, "--kill", "all"], None)


def _gpg(home: Path, *arguments: str | Path) -> str:
    options = ["--batch", "--quiet", "--pinentry-mode=loopback", "--passphrase="]
    return _run(["gpg", "--homedir", home, *options, "--digest-algo=SHA256", *arguments], None)


def _run(argv: Sequence[str | Path], directory: Path | None) -> str:
    """Signatures and indexes have the present time: apt refuses an index older than its last."""
    return run(argv, epoch=OLDEST, cwd=directory, variables={"SOURCE_DATE_EPOCH": ""})


def main() -> int:
    """Make the repositories of the packages on the command line."""
    parser = argparse.ArgumentParser(prog="python -m eagle_packaging.repository")
    parser.add_argument("directory", type=Path)
    parser.add_argument("packages", type=Path, nargs="+")
    arguments = parser.parse_args()
    try:
        build_repositories(arguments.packages, arguments.directory, signing_key(os.environ))
    except (BuildError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
