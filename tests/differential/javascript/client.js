// The work of @huggingface/hub: `node client.js TASK`. It prints what programs.py prints.

import { createHash } from "node:crypto";
import { readdirSync, readFileSync, statSync } from "node:fs";
import * as hub from "@huggingface/hub";

const task = JSON.parse(process.argv[2]);
const at = {
  hubUrl: process.env.HF_ENDPOINT,
  accessToken: process.env.HF_TOKEN,
  repo: task.model,
  revision: task.revision,
};
const hash = (bytes) => createHash("sha256").update(bytes).digest("hex");

async function download(path, options = {}) {
  const blob = await hub.downloadFile({ ...at, path, xet: false, ...options });
  return blob && hash(Buffer.from(await blob.arrayBuffer()));
}

async function list(options) {
  const paths = [];
  for await (const entry of hub.listFiles({ ...at, ...options })) paths.push(entry.path);
  return paths.sort();
}

async function snapshot() {
  const top = await hub.snapshotDownload({ ...at, cacheDir: task.scratch });
  const paths = readdirSync(top, { recursive: true });
  const files = paths.filter((path) => statSync(`${top}/${path}`).isFile());
  return Object.fromEntries(files.map((path) => [path, hash(readFileSync(`${top}/${path}`))]));
}

const steps = {
  ...Object.fromEntries(task.paths.map((path) => [`download ${path}`, () => download(path)])),
  "absent file": () => download("absent.json"),
  "absent revision": () => download("config.json", { revision: "absent" }),
  "absent model": () => download("config.json", { repo: "Team/absent" }),
  "no token": () => download("model.safetensors", { accessToken: undefined }),
  exists: () => hub.fileExists({ ...at, path: "config.json" }),
  tree: () => list({ recursive: true }),
  "expanded tree": () => list({ path: "onnx", expand: true }),
  paths: async () => (await hub.pathsInfo({ ...at, paths: task.paths })).map((each) => each.path),
  snapshot,
};
const outcomes = {};
for (const [name, step] of Object.entries(steps)) {
  try {
    outcomes[name] = await step();
  } catch (error) {
    console.error(`${name}: ${error.message.slice(0, 600)}`);
    const status = error.statusCode >= 500 ? "5xx" : (error.statusCode ?? "");
    outcomes[name] = { error: `${error.constructor.name} ${status}` };
  }
}
console.log(JSON.stringify(outcomes));
