// The deployments that are in progress.

import { button } from "../actions.js";
import { ask } from "../api.js";
import { bar } from "../charts.js";
import { listScreen } from "../listing.js";
import { link, prose, quiet } from "../parts.js";
import { counted, number, span } from "../words.js";

const NAMED_MAX = 5;

/** @type {(deployment: Deployment) => string[]} */
const affected = ({ affectedApps, affectedPods = [] }) => [...affectedApps, ...affectedPods];

/** @type {(deployment: Deployment) => string} */
export const doing = ({ currentActions }) =>
  currentActions
    .slice(0, NAMED_MAX)
    .map((one) => `${one.action.replace(/Application|Pod/, "").toLowerCase()} ${one.app ?? one.pod}`)
    .join(", ");

/** @type {(deployment: Deployment) => Tag} */
export const undo = (deployment) =>
  button(
    "Undo",
    () => ask("DELETE", `v2/deployments/${encodeURIComponent(deployment.id)}`),
    `Roll back ${counted(affected(deployment).length, "app")} to the state before this deployment?`,
  );

/** @type {(ids: string[]) => View} */
const apps = (ids) => [
  ids.slice(0, NAMED_MAX).map((id) => [link("app", { id }, id), " "]),
  ids.length > NAMED_MAX && `and ${number(ids.length - NAMED_MAX)} more`,
];

/** @type {Listing<Deployment>} */
const DEPLOYMENTS = {
  title: "Deployments",
  route: "deployments",
  hint: "App or deployment id",
  empty: "No deployment is in progress.",
  command: ["app", "list"],
  key: (one) => one.id,
  columns: (now) => [
    ["Apps", "", (one) => [apps(affected(one)), quiet(one.id)]],
    ["Now", "", (one) => prose(one.allotStatus?.stopped ?? doing(one))],
    [
      "Step",
      "part",
      ({ currentStep: at, totalSteps: all }) => [`${number(at)} of ${number(all)}`, bar(all, { c0: at - 1 })],
    ],
    ["For", "number", (one) => span(now - Date.parse(one.version) / 1000)],
    ["Action", "number", undo],
  ],
};

export const deployments = listScreen(DEPLOYMENTS);
