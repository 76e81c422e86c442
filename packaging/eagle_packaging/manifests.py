"""``python -m eagle_packaging.manifests FILE …``: validate Kubernetes manifests.

An unknown field is an error. The API schemas come with the package kubernetes-validate, so nothing
is downloaded.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

RELEASES = ("1.27", "1.31", "1.37")
"""The oldest and newest supported releases, and one between."""

FOREIGN = ("monitoring.coreos.com/v1",)
"""Third-party APIs, which have no schemas here."""


def main(paths: Sequence[str]) -> int:
    """Validate every document against every release. Return 1 if one is invalid."""
    import kubernetes_validate
    import yaml

    failed = False
    for path in paths:
        documents = [
            each
            for each in yaml.safe_load_all(Path(path).read_text())
            if each and each["apiVersion"] not in FOREIGN
        ]
        for document in documents:
            for release in RELEASES:
                try:
                    kubernetes_validate.validate(document, release, strict=True)
                except kubernetes_validate.ValidationError as error:
                    failed = True
                    where = "/".join(map(str, error.path))
                    kind = f"{document['kind']} {document['metadata']['name']}"
                    print(f"{path}: {kind}, Kubernetes {release}: {where}: {error.message}")
        print(f"{path}: {len(documents)} documents, Kubernetes {', '.join(RELEASES)}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
