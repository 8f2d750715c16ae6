// The volumes on all agents.

import { listScreen } from "../listing.js";
import { link, quiet, state } from "../parts.js";
import { mib } from "../words.js";

/** @type {(volume: Volume) => View} */
function owner({ owner, is_orphan }) {
  if (is_orphan) return "none: its framework no longer needs it";
  return owner?.startsWith("/") ? link("app", { id: owner }, owner) : owner;
}

/** @type {Listing<Volume>} */
export const VOLUMES = {
  title: "Volumes",
  route: "volumes",
  hint: "Id, owner, role or agent",
  states: ["in-use", "unused", "missing", "unreachable", "leaving", "incomplete"],
  empty: "No volumes. An app gets one with `persistent` in its `container.volumes`.",
  command: ["volume", "list"],
  key: (one) => `${one.agent_id} ${one.role} ${one.id}`,
  columns: () => [
    ["State", "short", (one) => state(one.state)],
    ["Volume", "", (one) => [one.id, quiet(one.kind)]],
    ["Owner", "part", owner],
    ["Role", "short", (one) => one.role && link("role", { id: one.role }, one.role)],
    ["Agent", "short", (one) => link("agent", { id: one.agent_id }, one.node)],
    ["Size", "number", (one) => one.size_mib !== null && mib(one.size_mib)],
  ],
};

export const volumes = listScreen(VOLUMES);
