// Is all well? If not: what, and why?

import { grid, teamMap } from "../agent-map.js";
import { get, patient } from "../api.js";
import { bar, chart, fullness } from "../charts.js";
import { h } from "../dom.js";
import { table } from "../lists.js";
import { columns, command, heading, link, missing, panel, prose, quiet, state, tabs } from "../parts.js";
import { events, SHARE } from "../tables.js";
import { amount, counted, named, number, percent, span } from "../words.js";

/** Up to so many agents have their names on the map. */
const NAMED_MAX = 40;
/** With more agents, adding up the teams would delay the first render. */
const TEAMS_MAX = 200;
/** @type {Record<string, string>} The list in which the others of a row are. */
const LISTS = {
  agent: "agents",
  app: "apps",
  task: "tasks",
  cluster: "jobs",
  framework: "sharing",
  spark: "spark",
  pool: "pools",
  function: "functions",
  pod: "pods",
  schedule: "schedules",
};

/** @type {(concern: Concern) => View} */
function what({ kind, framework, id, name, extent, more, state }) {
  // Work without a screen of its own leads to its framework.
  if (framework && !Object.hasOwn(LISTS, kind)) {
    return [link("framework", { id: framework }, name), more > 0 && ` and ${number(more)} more`, quiet(extent)];
  }
  const others = { state: kind === "cluster" && state === "waiting" ? "idle" : state };
  return [
    link(kind, { id }, name),
    more > 0 && [" and ", link(LISTS[kind], others, `${number(more)} more`)],
    quiet(extent),
  ];
}

/** @type {(cluster: Cluster) => Promise<View>} */
async function attention({ now, agents, answering, tasks }) {
  const { total, rows } = await get("attention");
  const title = total === 1 ? "1 item needs attention" : `${number(total)} items need attention`;
  let sums = `${counted(tasks, "task")} on ${counted(agents, "agent")}${answering < agents ? `, ${number(agents - answering)} not responding` : ""}.`;
  const start = `\`allot agent --master ${location.host}\``;
  if (!agents) sums = `No agents are registered. Start one with ${start}, or let a pool start them for waiting work.`;
  else if (!tasks) sums += " Start a task with `allot run -- sleep 60`.";
  return [
    heading(total ? title : "Nothing needs attention", quiet(prose(sums))),
    total > 0 &&
      panel(
        "",
        table(rows, (one) => `${one.state} ${one.framework} ${one.kind} ${one.id}`, [
          ["State", "short", (one) => state(one.state)],
          ["Name", "part", what],
          [
            "Why",
            "",
            (one) => [prose(one.headline), one.said && [" ", h("code", {}, one.said)], quiet(prose(one.next))],
          ],
          ["For", "number", (one) => one.since && span(now - one.since)],
        ]),
      ),
  ];
}

/** @type {(resource: string, history: Routes["history"]) => Tag} */
function curves(resource, { times, total, allocated, offered, roles }) {
  const series = Object.entries(roles).map(([role, values], at) => ({ name: `role ${role}`, tone: `c${at}`, values }));
  const others = allocated.map((all, at) =>
    Math.max(
      0,
      series.reduce((rest, { values }) => rest - values[at], all),
    ),
  );
  if (others.some((n) => n > 0.01)) series.push({ name: "other roles", tone: "rests", values: others });
  series.push({ name: "offered", tone: "offered", values: offered });
  series.push({
    name: "free",
    tone: "free",
    values: total.map((all, at) => Math.max(0, all - allocated[at] - offered[at])),
  });
  return chart("area", times, series, (n) => amount(resource, n));
}

/** @type {(agents: number, resource: string) => Promise<Tag>} */
async function map(agents, resource) {
  const whole = link("map", {}, "Map");
  if (agents <= TEAMS_MAX) {
    const shown = ["mem", "gpus"].includes(resource) ? resource : "cpus";
    const teams = teamMap(await get("occupancy", { resource: shown }), shown, NAMED_MAX, "small");
    return panel("Agents", teams, [quiet(`${named(shown)} by team`), whole]);
  }
  const { each, cells } = await get("map");
  const all = cells.map(({ load, ...agent }) => ({
    ...agent,
    words: `${percent(load)} allocated`,
    picture: bar(1, { c0: load }),
  }));
  const legend = each > 1 ? `allocated share; ${each} agents per cell` : "allocated share";
  return panel("Agents", grid(all, true, "small"), [quiet(legend), whole]);
}

/** @type {Open} */
export function cluster() {
  const concerns = patient(heading("Cluster", quiet("Loading …")));
  return async ({ resource = "cpus", seconds = "3600" }, sums) => {
    const [head, history, agents, lately] = await Promise.all([
      concerns(() => attention(sums).catch((error) => [heading("Cluster"), missing(error)])),
      get("history", { resource, seconds }),
      map(sums.agents, resource),
      get("events").then(({ rows }) => events(rows.slice(0, 6)), missing),
    ]);
    const largest = sums.frameworks.toSorted((a, b) => b.share - a.share).slice(0, 8);
    const shares = table(
      sums.frameworks.filter((one) => largest.includes(one)),
      (one) => one.id,
      [
        ["Framework", "", (one) => link("framework", { id: one.id }, one.name)],
        ["Tasks", "number", (one) => number(one.tasks)],
        SHARE,
      ],
      "No frameworks. Start one with `allot services`, `allot batch` or `allot spark`.",
    );
    const choices = [
      tabs(
        "resource",
        resource,
        sums.resources.map(({ name }) => [name, named(name)]),
      ),
      tabs("seconds", seconds, [
        ["600", "10 min"],
        ["3600", "1 h"],
        ["21600", "6 h"],
      ]),
    ];
    return [
      head,
      sums.agents > 0 && [
        columns(
          panel("Allocation over time", curves(resource, history), choices),
          panel("Now", sums.resources.map(fullness)),
        ),
        columns(agents, panel("Shares by framework", shares, link("sharing", {}, "Sharing"))),
      ],
      panel("Recent events", lately, link("events", {}, "All events")),
      command("top"),
    ];
  };
}
