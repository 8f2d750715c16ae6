// Two parts of an app's screen: what a version changed, and the merged output of its tasks.

import { get, patient } from "./api.js";
import { h } from "./dom.js";
import { table } from "./lists.js";
import { following, plain } from "./output.js";
import { link, missing, panel, quiet, row, tabs } from "./parts.js";
import { clock, counted } from "./words.js";

/** @type {(value: unknown) => value is Record<string, unknown>} */
const isNested = (value) => typeof value === "object" && value !== null;

/** @type {(from: unknown, to: unknown, path: string) => Difference[]} */
function differences(from, to, path) {
  if (!isNested(from) || !isNested(to)) return from === to ? [] : [{ path, from, to }];
  return Object.keys({ ...from, ...to })
    .filter((key) => path || !key.startsWith("version"))
    .flatMap((key) => differences(from[key], to[key], path ? `${path}.${key}` : key));
}

/** @type {(value: unknown) => View} */
const shown = (value) => (value === undefined ? quiet("not set") : h("code", {}, JSON.stringify(value)));

/** @type {(older: unknown, newer: unknown) => Tag} */
export const changes = (older, newer) =>
  table(
    differences(older, newer, ""),
    (one) => one.path,
    [
      ["Field", "part", (one) => one.path],
      ["Before", "", (one) => shown(one.from)],
      ["After", "", (one) => shown(one.to)],
    ],
    "The definitions are the same, as after a restart.",
  );

/** @type {(log: Routes["app-logs"], stream: string) => View} */
function merged({ tasks, omitted, lines }, stream) {
  const sources = tasks.map(({ id, host, problem }, at) =>
    h("span", { class: `swatch c${at % 6}` }, link("task", { id }, `${at} on ${host}`), problem && `: ${problem}`),
  );
  const text = lines.map(([time, at, line]) => [
    h("span", { class: "quiet" }, `${clock(time)} `),
    h("span", { class: `swatch c${at % 6}` }, `${at} `),
    `${plain(line)}\n`,
  ]);
  return [
    row(sources, omitted > 0 && quiet(`${counted(omitted, "task")} not shown`)),
    following(stream, text.length ? text : "No output."),
  ];
}

/** @type {(id: string) => (stream?: string) => Promise<Tag>} It reads nothing until a stream is chosen. */
export function logs(id) {
  const load = patient(quiet("Loading …"));
  return async (stream = "") => {
    const read = () => get("app-logs", { id, stderr: stream === "stderr" }).then((log) => merged(log, stream), missing);
    const choices = ["stdout", "stderr"].map((name) => [name, name]);
    const content = stream ? await load(read) : quiet("Choose a stream to see the latest lines of all instances.");
    return panel("Logs", content, tabs("log", stream, choices));
  };
}
