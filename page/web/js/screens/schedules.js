// Schedules: the list, and one schedule with its latest runs.

import { button } from "../actions.js";
import { ask, named } from "../api.js";
import { h } from "../dom.js";
import { listScreen } from "../listing.js";
import { table } from "../lists.js";
import { command, facts, heading, link, panel, prose, quiet, state } from "../parts.js";
import { address } from "../route.js";
import { clock, number } from "../words.js";

/** @type {(schedule: Schedule) => string} */
const times = ({ expression, time_zone }) => `${expression}${time_zone ? ` (${time_zone})` : ""}`;

/** @type {Listing<Schedule>} */
export const SCHEDULES = {
  title: "Schedules",
  route: "schedules",
  hint: "Name, owner or command",
  states: ["active", "paused"],
  empty: "No schedules. Add one with `allot job run --schedule @daily -- COMMAND`.",
  command: ["job", "schedule", "list"],
  key: (one) => one.name,
  columns: () => [
    ["State", "short", (one) => state(one.state)],
    [
      "Schedule",
      "",
      (one) => [link("schedule", { id: one.name }, one.name), quiet(one.command.join(" ").slice(0, 200))],
    ],
    ["Owner", "short", (one) => one.owner],
    ["Times", "part", times],
    ["Last run", "short", ({ runs: [last] }) => last && state(last.state)],
    ["Next run", "short", (one) => one.next_run && clock(one.next_run)],
  ],
};

export const schedules = listScreen(SCHEDULES);

/** @type {Open} */
export const schedule =
  ({ id = "" }) =>
  async () => {
    const route = named("schedules", id);
    /** @type {Schedule} */
    const view = await ask("GET", route);
    const paused = view.state !== "paused";
    const actions = [
      button("Run now", () => ask("POST", route)),
      button(paused ? "Pause" : "Resume", () => ask("PATCH", route, {}, { paused })),
      button(
        "Remove",
        () => ask("DELETE", route).then(() => location.assign(address("schedules"))),
        `Remove the schedule ${id}? Its unfinished jobs go on.`,
      ),
    ];
    const runs = table(
      view.runs,
      (run) => `${run.due} ${run.cluster}`,
      [
        ["State", "short", (run) => state(run.state)],
        ["Due", "part", (run) => clock(run.due)],
        ["Jobs", "short", ({ cluster }) => cluster !== null && link("cluster", { id: cluster }, `cluster ${cluster}`)],
        ["Note", "", (run) => prose(run.note ?? "")],
        ["Runs", "number", (run) => number(run.count)],
      ],
      "It has not run yet.",
    );
    return [
      heading(view.name, state(view.state), actions),
      panel(
        "Schedule",
        facts({
          Owner: view.owner,
          Command: h("code", {}, view.command.join(" ")),
          Times: times(view),
          "Next run": view.next_run && clock(view.next_run),
          "Overlapping runs": view.overlap,
          "Missed runs": view.missed,
        }),
      ),
      panel("Latest runs", runs),
      command("job", "schedule", "show", id),
    ];
  };
