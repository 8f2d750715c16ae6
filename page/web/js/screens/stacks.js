// Stacks: the list, and one stack with its resources and revisions.

import { get } from "../api.js";
import { h } from "../dom.js";
import { listScreen } from "../listing.js";
import { pager, table } from "../lists.js";
import { command, heading, link, panel, prose, quiet, state, why } from "../parts.js";
import { clock, number } from "../words.js";

/** @type {Listing<StackRow>} */
export const STACKS = {
  title: "Stacks",
  route: "stacks",
  hint: "Name or team",
  states: ["complete", "applying", "failed", "rolled back"],
  empty: "No stacks that you may change. Add one with `allot stack add TEMPLATE`.",
  command: ["stack", "list"],
  key: (one) => one.name,
  columns: () => [
    ["State", "short", (one) => state(one.state)],
    [
      "Stack",
      "",
      (one) => [
        link("stack", { id: one.name }, one.name),
        one.error ? h("p", {}, prose(one.error)) : quiet(one.latest?.description),
      ],
    ],
    ["By", "short", (one) => one.latest?.by],
    ["Applied", "part", (one) => one.latest && clock(one.latest.at)],
    ["Revision", "number", (one) => one.latest?.number],
  ],
};

export const stacks = listScreen(STACKS);

/** @type {Record<string, string>} The screen of each kind of resource that has one. */
const SCREENS = { app: "app", function: "function", pool: "pool", schedule: "schedule", team: "role", quota: "role" };

/** @type {(resource: StackResource) => View} */
function named({ kind, name, cluster }) {
  if (cluster !== null) return link("cluster", { id: cluster }, name);
  return Object.hasOwn(SCREENS, kind) ? link(SCREENS[kind], { id: name }, name) : name;
}

/** @type {Open} */
export const stack =
  () =>
  async ({ id = "", skip }) => {
    const view = await get("stack", { id, skip });
    const resources = table(
      view.resources.rows,
      (one) => `${one.kind} ${one.name}`,
      [
        ["Last change", "short", (one) => state(one.phase)],
        ["Kind", "short", (one) => one.kind],
        ["Name", "", named],
        ["In the template", "part", (one) => one.id],
      ],
      "No resources.",
    );
    const revisions = table(
      (view.revisions ?? []).toReversed(),
      (one) => one.number,
      [
        ["Revision", "short", (one) => number(one.number)],
        ["Applied", "part", (one) => clock(one.at)],
        ["By", "short", (one) => one.by],
        ["Note", "", (one) => (one.restores ? `restores revision ${one.restores}` : one.description)],
      ],
      "No revision is complete.",
    );
    return [
      heading(view.name, state(view.state)),
      view.error && why([], view.error),
      panel("Resources", [resources, pager(view.resources)]),
      panel("Revisions", revisions),
      quiet("The command below also shows the outputs, and checks health and drift."),
      command("stack", "show", id),
    ];
  };
