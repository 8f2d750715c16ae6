// The map of all agents, by team.

import { teamMap } from "../agent-map.js";
import { get } from "../api.js";
import { searchBox, unfiltered } from "../lists.js";
import { command, heading, panel, prose, quiet, tabs } from "../parts.js";
import { counted, named } from "../words.js";

const NAMED_MAX = 120;
const LEGEND =
  "Held room is withheld from offers for a waiting task; `allot role demand` lists those tasks. " +
  "Stranded room is free, but its agent lacks the cores or memory for the smallest task that runs or waits.";

/** @type {Open} */
export const map = () => async (params, sums) => {
  const { resource = "cpus", text } = params;
  const found = await get("occupancy", { resource, text });
  const names = ["cpus", "mem", "gpus"].filter((name) => sums.resources.some((one) => one.name === name));
  const choices = names.map((name) => [name, named(name)]);
  const empty = unfiltered(params, "No agents are registered. Start one with `allot agent`.") ?? "Nothing matches.";
  return [
    heading(
      "Map",
      quiet(counted(found.agents, "agent"), found.each > 1 && `, ${found.each} per cell`),
      searchBox("Host, id or attribute"),
    ),
    panel(
      named(resource),
      found.agents ? [teamMap(found, resource, NAMED_MAX, "large"), quiet(prose(LEGEND))] : quiet(prose(empty)),
      tabs("resource", resource, choices),
    ),
    command("node", "list"),
  ];
};
