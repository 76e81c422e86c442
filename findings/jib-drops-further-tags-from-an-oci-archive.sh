#!/usr/bin/env bash
# jib-maven-plugin 3.5.2: buildTar writes the further tags of an image into an archive for Docker, but not into an OCI archive.
#
# Only the format differs between the two builds, and the second one does not warn. Whoever imports its archive lacks those tags.
# It needs Maven and a JDK on the PATH.
#
# Seen: Docker: app:1.2.3 app:1.2 app:stable; OCI: app:1.2.3
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p target/classes
echo text >target/classes/resource.txt
cat >pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId>
  <artifactId>app</artifactId>
  <version>1</version>
</project>
XML

build() {
	mvn --batch-mode -Dmaven.repo.local="$dir/repository" com.google.cloud.tools:jib-maven-plugin:3.5.2:buildTar \
		-Djib.disableUpdateChecks=true -Djib.useOnlyProjectCache=true -Djib.from.image=scratch -Djib.container.entrypoint=/app \
		-Djib.to.image=app:1.2.3 -Djib.to.tags=1.2,stable -Djib.container.format="$1" >"$1.log"
	tar -xOf target/jib-image.tar "$2" | grep -o 'app:[a-z0-9.]*' | xargs
}

seen="Docker: $(build Docker manifest.json); OCI: $(build OCI index.json)"
echo "$seen"
[[ $seen == "Docker: app:1.2.3 app:1.2 app:stable; OCI: app:1.2.3" && -z $(grep -i 'warn.*tag' OCI.log) ]]
