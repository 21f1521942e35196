// Installs Coracle, and starts the cluster.

import { chmodSync, cpSync, mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

import { append, asRoot, fail, input, lines, run } from "./runner.mjs";

/** @returns {string} */
function ownRelease() {
  const { GITHUB_SERVER_URL: server, GITHUB_ACTION_REPOSITORY: repository, GITHUB_ACTION_REF: tag } = process.env;
  if (!server || !repository || !tag?.startsWith("v")) fail("use the action by a release's tag, or set release-url");
  return `${server}/${repository}/releases/download/${tag}`;
}

const dir = mkdtempSync(join(process.env.RUNNER_TEMP ?? tmpdir(), "coracle-"));
const script = fileURLToPath(new URL("../install.sh", import.meta.url));
const variables = {
  CORACLE_INSTALL_DIR: dir,
  CORACLE_RELEASE_URL: input("release-url") || ownRelease(),
  PATH: `${dir}:${process.env.PATH}`,
};
if (!run(["sh", script], variables)) fail("failed to install Coracle");

const command = join(dir, "bin", "coracle");
cpSync(new URL("coracle.sh", import.meta.url), command);
chmodSync(command, 0o755);
append("GITHUB_PATH", dirname(command));

const binary = join(dir, "coracle");
const version = input("kubernetes-version");
const more = input("args").split("\n").map((word) => word.trim()).filter(Boolean);
if (version) more.push(`--kubernetes-version=${version}`);

// The last step removes the cluster, so it must be this job's own, and be known even if the job is cancelled during the start.
const name = input("name");
if (lines(asRoot([binary, "cluster", "ls", "--quiet"])).includes(name)) {
  fail(`the runner has a cluster ${name} already: choose another name, or run "sudo coracle cluster rm ${name}"`);
}
append("GITHUB_STATE", `binary=${binary}`);
if (!run(asRoot([binary, "up", `--name=${name}`, "--detach", ...more]))) fail("failed to start the cluster");
