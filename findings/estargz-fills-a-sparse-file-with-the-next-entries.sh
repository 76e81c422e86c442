#!/usr/bin/env bash
# estargz 0.19.1 (stargz-snapshotter): Build() fills a sparse file of a layer with the bytes that follow it in the tar, and succeeds.
#
# To reorder entries, it notes where each one's data begins, and later copies the file's full size from there. But the tar has only
# the parts of a sparse file that are not holes. So these move to the front, and the headers and data of the next entries come
# behind them. The image specification advises against sparse entries, but allows them. Go's archive/tar reads them correctly.
# Here `tar --sparse` packs a file that is a hole of 64 KiB and one word, and then a larger file of "x".
#
# Seen: plain entry: same file; sparse entry: same size, other bytes, begins with "word", ends with "xxxx"; tar itself: same file
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat >main.go <<'GO'
package main

import (
	"bytes"
	"io"
	"os"

	"github.com/containerd/stargz-snapshotter/estargz"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	layer := must(io.ReadAll(os.Stdin))
	blob := must(estargz.Build(io.NewSectionReader(bytes.NewReader(layer), 0, int64(len(layer)))))
	defer blob.Close()
	must(io.Copy(os.Stdout, blob))
}
GO
{
    go mod init convert && go get github.com/containerd/stargz-snapshotter/estargz@v0.19.1 && go build
} 2>build.log || { cat build.log; exit 1; }

truncate --size 64K data
printf word >>data
python3 -c 'print("x" * 100_000)' >next
tar --create --format pax --file plain.tar data next
tar --create --format pax --sparse --file sparse.tar data next
for name in plain sparse; do ./convert <$name.tar >$name.tar.gz; done

compare() {
    tar --extract --to-stdout --file "$1" data >copy
    if cmp --silent data copy; then
        echo same file
    elif (($(wc --bytes <copy) == $(wc --bytes <data))); then
        echo "same size, other bytes, begins with \"$(head --bytes 4 copy)\", ends with \"$(tail --bytes 4 copy)\""
    fi
}
seen="plain entry: $(compare plain.tar.gz); sparse entry: $(compare sparse.tar.gz); tar itself: $(compare sparse.tar)"
echo "$seen"
[[ $seen == 'plain entry: same file; sparse entry: same size, other bytes, begins with "word", ends with "xxxx"; tar itself: same file' ]]
