#!/usr/bin/env bash
# @huggingface/hub 2.17.11 learns the size of a file from a GET with "Range: bytes=0-0". An empty
# file has no such byte, so a server answers 416, or ignores the range and answers 200 (RFC 9110
# sections 14.2 and 15.5.17). downloadFile() throws for both, although each tells the size. It works
# only if the 200 has a Content-Range, which has no meaning there. A file of one byte is the control.
#
# Seen:
#   one-byte: 1 bytes
#   empty-416: HubApiError 416
#   empty-200: InvalidApiResponseFormatError Expected size information
#   empty-200-with-content-range: 0 bytes
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

npm install --prefix "$work" --silent --ignore-scripts --no-audit @huggingface/hub@2.17.11
cat >"$work/show.mjs" <<'JAVASCRIPT'
import { once } from "node:events";
import { createServer } from "node:http";
import { downloadFile } from "@huggingface/hub";

const answers = {
  "one-byte": [206, { "Content-Range": "bytes 0-0/1" }, "x"],
  "empty-416": [416, { "Content-Range": "bytes */0" }, ""],
  "empty-200": [200, {}, ""],
  "empty-200-with-content-range": [200, { "Content-Range": "bytes */0" }, ""],
};
const server = createServer((request, response) => {
  const [status, headers, body] = answers[request.url.split("/").pop()];
  response.writeHead(status, { ...headers, ETag: '"1"', "Content-Length": body.length }).end(body);
}).listen(0, "127.0.0.1");
await once(server, "listening");
const hubUrl = `http://127.0.0.1:${server.address().port}`;
for (const path of Object.keys(answers)) {
  try {
    const file = await downloadFile({ hubUrl, repo: "team/model", path });
    console.log(`${path}: ${file.size} bytes`);
  } catch (error) {
    console.log(`${path}: ${error.constructor.name} ${error.statusCode ?? error.message}`);
  }
}
server.closeAllConnections();
server.close();
JAVASCRIPT
node "$work/show.mjs" | tee "$work/seen"
sed -n 's/^#   //p' "$0" | diff - "$work/seen"
