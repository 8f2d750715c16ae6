// The form that submits a command as jobs.

import { field, form } from "../actions.js";
import { ask } from "../api.js";
import { h } from "../dom.js";
import { columns, command, heading, panel, prose, quiet } from "../parts.js";
import { address } from "../route.js";

/** @type {(text: string) => Record<string, string>} */
function variables(text) {
  const pairs = text
    .split(/\r?\n/)
    .filter((line) => line.trim())
    .map((line) => {
      const [, name, value] = /^\s*([^=\s]+)=(.*)$/.exec(line) ?? [];
      if (!name) throw new Error(`"${line}" is not a variable; write NAME=VALUE`);
      return [name, value];
    });
  return Object.fromEntries(pairs);
}

/** @type {(values: Record<string, string>) => Promise<string>} */
async function submit({ name, script, image, env, group, cpus, mem, gpus, count, retries, minutes }) {
  const job = {
    command: script.trim() ? ["/bin/sh", "-c", script.replaceAll("\r\n", "\n")] : [],
    image: image.trim() || null,
    env: variables(env),
    accounting_group: group.trim() || null,
    cpus: Number(cpus),
    mem: Number(mem),
    gpus: Number(gpus),
    count: Number(count),
    retries: Number(retries) || null,
    time_limit: Number(minutes) * 60 || null,
  };
  /** @type {{cluster: number, jobs: number}} */
  const { cluster, jobs } = await ask("POST", "v1/jobs", {}, { name, job });
  location.assign(address("cluster", { id: cluster }));
  return `${jobs} job(s) submitted to cluster ${cluster}.`;
}

/** @type {(label: string, name: string, rows: number) => Tag} */
const area = (label, name, rows) =>
  h("label", {}, h("span", { class: "quiet" }, label), h("textarea", { name, rows, spellcheck: "false" }));

/** @type {(label: string, name: string, value: number, min: number, step?: string) => Tag} */
const count = (label, name, value, min, step) =>
  field(label, { name, type: "number", value, min, step, required: true });

/** @type {Open} */
export const jobForm = () => async () => [
  heading("Submit jobs"),
  form(
    "Submit",
    submit,
    columns(
      panel("Work", [
        area("Shell command", "script", 6),
        field("Image (optional)", { name: "image" }),
        area("Variables, one NAME=VALUE per line (optional)", "env", 3),
        field("Name (optional)", { name: "name" }),
        field("Accounting group (optional)", { name: "group" }),
      ]),
      panel("Resources", [
        count("Jobs", "count", 1, 1),
        count("Cores per job", "cpus", 1, 0.001, "any"),
        count("Memory per job in MiB", "mem", 128, 1),
        count("GPUs per job", "gpus", 0, 0, "any"),
        count("Retries", "retries", 0, 0),
        field("Time limit in minutes (optional)", { name: "minutes", type: "number", min: 1 }),
      ]),
    ),
    { class: "fields" },
  ),
  quiet(prose("These jobs transfer no files. For input and output files, use `allot job add FILE`.")),
  command("job", "run", "--", "COMMAND"),
];
