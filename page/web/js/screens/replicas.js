// The masters, and the processes of each framework.

import { listScreen } from "../listing.js";
import { prose, quiet, state } from "../parts.js";

/** @type {Listing<Replica>} */
export const REPLICAS = {
  title: "Replicas",
  route: "replicas",
  hint: "Component, address or version",
  states: ["leader", "follower", "standby", "catching up", "unhealthy", "unreachable"],
  empty: "No components.",
  command: ["status"],
  key: (one) => `${one.component} ${one.address}`,
  columns: () => [
    ["State", "short", (one) => state(one.state)],
    ["Component", "part", (one) => one.component],
    ["Address", "", (one) => [one.address, quiet(prose(one.message ?? ""))]],
    ["Machine", "part", (one) => one.machine],
    ["In sync", "short", ({ in_sync }) => typeof in_sync === "boolean" && (in_sync ? "yes" : "no")],
    ["Version", "short", (one) => one.version],
  ],
  below: () =>
    quiet("Services, Spark and Kubernetes keep no copy of their own, so only their leaders are listed here."),
};

export const replicas = listScreen(REPLICAS);
