// What the action needs of GitHub's runner, which passes everything in environment variables and files.

import { spawnSync } from "node:child_process";
import { appendFileSync } from "node:fs";

/**
 * Returns an input of the action, or an empty string.
 * @param {string} name
 * @returns {string}
 */
export function input(name) {
  return (process.env[`INPUT_${name.toUpperCase()}`] ?? "").trim();
}

/**
 * Appends a line to one of the runner's files.
 * @param {"GITHUB_PATH" | "GITHUB_STATE"} file
 * @param {string} line
 * @returns {void}
 */
export function append(file, line) {
  appendFileSync(process.env[file] ?? fail(`${file} is not set`), `${line}\n`);
}

/**
 * Runs a command without a shell, and returns whether it has succeeded.
 * @param {string[]} command
 * @param {Record<string, string>} [variables]
 * @returns {boolean}
 */
export function run([program, ...words], variables = {}) {
  const { error, status } = spawnSync(program, words, { stdio: "inherit", env: { ...process.env, ...variables } });
  if (error) console.log(error.message);
  return status === 0;
}

/**
 * Returns the lines that a command prints. Ends the step if the command fails.
 * @param {string[]} command
 * @returns {string[]}
 */
export function lines([program, ...words]) {
  const { status, stdout } = spawnSync(program, words, { stdio: ["ignore", "pipe", "inherit"], encoding: "utf8" });
  if (status !== 0) fail(`${[program, ...words].join(" ")} has failed`);
  return stdout.split("\n");
}

/**
 * Returns the command that runs another as root. Hosted runners forbid ordinary users the namespaces that a node needs.
 * @param {string[]} command
 * @returns {string[]}
 */
export function asRoot(command) {
  return process.getuid?.() === 0 ? command : ["sudo", "--non-interactive", "--preserve-env=KUBECONFIG", ...command];
}

/**
 * Ends the step with an error.
 * @param {string} message
 * @returns {never}
 */
export function fail(message) {
  console.log(`::error::${message}`);
  process.exit(1);
}
