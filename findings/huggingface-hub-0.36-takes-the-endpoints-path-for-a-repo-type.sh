#!/usr/bin/env bash
# huggingface_hub 0.36.2 downloads through an HF_ENDPOINT that has a path. But it cannot read the URL
# of a model at that endpoint: it takes the path's last part for the type of the repository. Each
# upload builds such a URL from the hub's answer, so it raises after the commit is made. The URL of
# a dataset is read, and 2.8.0 reads both.
#
# Seen:
#   0.36.2 team/model ValueError: Unknown `repo_type`: 'hf'
#   0.36.2 datasets/team/data dataset team/data
#   2.8.0 team/model model team/model
#   2.8.0 datasets/team/data dataset team/data
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for version in 0.36.2 2.8.0; do
    python3 -m venv "$work/$version"
    "$work/$version/bin/pip" install --quiet --disable-pip-version-check "huggingface_hub==$version"
    HF_ENDPOINT=http://mirror.example/hf "$work/$version/bin/python" - <<'PYTHON'
import huggingface_hub as hub

for name in ("team/model", "datasets/team/data"):
    try:
        url = hub.RepoUrl(f"http://mirror.example/hf/{name}")
        print(hub.__version__, name, url.repo_type, url.repo_id)
    except ValueError as error:
        print(hub.__version__, name, "ValueError:", str(error).partition(" (")[0])
PYTHON
done | tee "$work/seen"
sed -n 's/^#   //p' "$0" | diff - "$work/seen"
