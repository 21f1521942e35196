// Explains what is wrong in the cluster if the job has failed, and removes it, since a runner may take further jobs.

import { randomUUID } from "node:crypto";

import { asRoot, fail, input, run } from "./runner.mjs";

const binary = process.env.STATE_binary;
if (binary && input("job-status") === "failure") {
  // The output has lines of pods' logs, which the runner must not take for its commands.
  const token = randomUUID();
  console.log(`::stop-commands::${token}`);
  run(asRoot([binary, "why", "--all-namespaces", `--context=coracle-${input("name")}`]));
  console.log(`::${token}::`);
}
if (binary && !run(asRoot([binary, "cluster", "rm", input("name")]))) fail("failed to remove the cluster");
