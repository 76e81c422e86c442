"""The packaged Helm chart, and the files of a release: versioned names, notes and checksums."""

from __future__ import annotations

import hashlib
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from eagle_packaging.archive import gzipped, tree, write_tar
from eagle_packaging.elf import needed_glibc
from eagle_packaging.place import NAME, BuildError, Place, run
from eagle_packaging.wheels import NEWEST_GLIBC

_REPOSITORY = re.compile(r'^(image:\n(?:  .*\n)*?)(?:  #.*\n)*  repository: ""\n', re.MULTILINE)
"""The key ``image.repository`` in the chart's values, with its comment."""
_FOR_ONE_ARCHITECTURE = (NAME, f"{NAME}.pex", f"{NAME}.pyz", f"{NAME}.oci.tar")


def build_chart(place: Place, image: str) -> Path:
    """Write the chart's archive. Its default image is the repository ``image``, unless empty."""
    files: dict[str, Path | bytes] = dict(tree(place.root / "packaging/charts" / NAME, f"{NAME}/"))
    if image:
        values = (place.root / "packaging/charts" / NAME / "values.yaml").read_text()
        files[f"{NAME}/values.yaml"] = with_image(values, image).encode()
    target = place.dist / f"{NAME}-{place.release}.tgz"
    target.write_bytes(gzipped(write_tar(files.items(), epoch=place.epoch)))
    return target


def with_image(values: str, image: str) -> str:
    """The chart's ``values`` with this default repository. Raises `BuildError`."""
    if not re.fullmatch(r"[\w.-]+(:\d+)?(/[a-z0-9._-]+)+", image):
        raise BuildError(f"IMAGE={image}: write REGISTRY/PATH in lower case, without a tag")
    changed, count = _REPOSITORY.subn(rf"\1  repository: {image}\n", values)
    if count != 1:
        raise BuildError("the chart's values.yaml has no empty image.repository")
    return changed


def check_program(place: Place, program: Path) -> None:
    """Raise `BuildError` unless the packed directory ``program`` is fit for a release."""
    needed = needed_glibc(program)
    if int(needed.partition(".")[2]) > NEWEST_GLIBC:
        raise BuildError(
            f"the executable needs glibc {needed}, but a release runs on 2.{NEWEST_GLIBC}; "
            "pack a Python that was built for that, as `make release` does"
        )
    printed = run([program / NAME, "version"], epoch=place.epoch).strip()
    if printed != f"{NAME} {place.version}":
        raise BuildError(f"the executable says {printed!r}, but this build is {place.version}")


def collect(place: Place, artefacts: Iterable[Path], target: Path) -> None:
    """Replace the directory ``target`` with the files to publish."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    for path in artefacts:
        name = path.name
        if name in _FOR_ONE_ARCHITECTURE:
            name = name.replace(NAME, f"{NAME}-{place.version}-linux-{place.debian_arch}")
        shutil.copy2(path, target / name)
    changelog = (place.root / "CHANGELOG.md").read_text()
    (target / "NOTES.md").write_text(notes(changelog, place.release))
    files = sorted(target.iterdir())
    sums = [f"{hashlib.sha256(each.read_bytes()).hexdigest()}  {each.name}\n" for each in files]
    (target / "SHA256SUMS").write_text("".join(sums))


def notes(changelog: str, release: str) -> str:
    """The section of ``release`` in the changelog. Raises `BuildError` if there is none."""
    for section in re.split(r"^## ", changelog, flags=re.MULTILINE):
        heading, _, text = section.partition("\n")
        if heading.startswith(f"[{release}]") and text.strip():
            return text.strip() + "\n"
    raise BuildError(f"CHANGELOG.md has no section [{release}]; write it first")
