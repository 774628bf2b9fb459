// Builds the bundle that the broker embeds. With --check, fails if the committed bundle differs.

import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";

const DIST = "../dist";
const MAX_COMPRESSED_BYTES = 200_000;

// The licences of the bundled libraries require that their text accompanies every copy.
const { dependencies } = JSON.parse(readFileSync("package.json", "utf8"));
const licences = Object.keys(dependencies).map(
  (name) => `/*! ${name}\n${readFileSync(`node_modules/${name}/LICENSE`, "utf8")}*/`,
);

const { outputFiles } = await build({
  entryPoints: { app: "src/main.tsx" },
  outdir: DIST,
  bundle: true,
  minify: true,
  write: false,
  legalComments: "none",
  target: ["chrome123", "firefox124", "safari17.5"],
  banner: { js: "// @generated from broker/console/web by `cargo xtask console build`" },
  footer: { js: licences.join("\n") },
});
const files = [
  ...outputFiles.map((file) => [basename(file.path), file.contents]),
  ...readdirSync("static").map((name) => [name, readFileSync(`static/${name}`)]),
];

const compressed = files.reduce((sum, [, bytes]) => sum + gzipSync(bytes).length, 0);
console.log(`console bundle: ${compressed} bytes compressed`);
if (compressed > MAX_COMPRESSED_BYTES) {
  throw new Error(`the bundle exceeds its limit of ${MAX_COMPRESSED_BYTES} bytes`);
}

mkdirSync(DIST, { recursive: true });
for (const [name, bytes] of files) {
  if (!process.argv.includes("--check")) {
    writeFileSync(`${DIST}/${name}`, bytes);
  } else if (!readFileSync(`${DIST}/${name}`).equals(bytes)) {
    throw new Error(`dist/${name} does not match the source; run \`cargo xtask console build\``);
  }
}
