#!/usr/bin/env bash
# docker-tartare 0.2.0: `extract --dir` gives the oldest version of a file that several layers have, and `extract` the newest.
#
# It reads the layers from the top down, which suits whiteouts, but writes each file that it meets. So a lower layer overwrites
# what a higher one has changed. The command succeeds. Here the second layer of an image replaces app/version.
#
# Seen: crane export: new; one file: new; its directory: old
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile docker-tartare==0.2.0
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 >/dev/null
export PATH="$dir/venv/bin:$dir/tools/bin:$PATH"

for version in old new; do
    mkdir -p $version/app
    echo $version >$version/app/version
    tar --create --file $version.tar --directory $version app
done
crane append --new_layer old.tar --new_layer new.tar --new_tag registry.example/app:1 --output image.tar 2>/dev/null

docker-tartare extract image.tar /app/version file
docker-tartare extract --dir image.tar /app directory
seen="crane export: $(crane export - - <image.tar | tar --extract --to-stdout app/version)"
seen+="; one file: $(<file); its directory: $(<directory/version)"
echo "$seen"
[[ $seen == "crane export: new; one file: new; its directory: old" ]]
