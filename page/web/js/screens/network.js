// The routes of the ingress, and the names of services with their endpoints.

import { get, Refusal } from "../api.js";
import { h } from "../dom.js";
import { listScreen, problems } from "../listing.js";
import { pager, ROWS, table } from "../lists.js";
import { command, facts, heading, link, panel, prose, quiet, state } from "../parts.js";
import { number } from "../words.js";

/** @type {(nodes: IngressNode[]) => View} */
const ingressNodes = (nodes) =>
  panel(
    "Ingress nodes",
    table(
      nodes,
      (node) => node.agent_id,
      [
        ["State", "short", (node) => state(node.state === "serving" ? "running" : node.state)],
        ["Agent", "", (node) => link("agent", { id: node.agent_id }, node.hostname)],
        ["Address", "part", (node) => node.address],
        ["Groups", "part", (node) => node.groups.join(", ")],
        ["Connections", "short", (node) => number(node.connections)],
      ],
      "No agent serves routes. Choose one with `allot ingress enable --node NAME`.",
    ),
  );

/** @type {Listing<Route>} */
export const ROUTES = {
  title: "Routes",
  route: "routes",
  hint: "Host, path, workload or team",
  states: ["published", "canary", "unpublished", "disabled"],
  empty: "No routes. Add one with `allot app update APP --host shop.example`.",
  command: ["ingress"],
  key: (route) => `${route.kind} ${route.key} ${route.group} ${route.name} ${route.port}`,
  columns: () => [
    ["State", "short", (route) => [state(route.state), route.canary_percent !== null && ` ${route.canary_percent} %`]],
    [
      "Route",
      "",
      (route) => [
        route.name,
        " ",
        h("span", { class: "quiet" }, route.schemes.join(", ")),
        h("p", {}, prose(route.problem || route.last_error)),
      ],
    ],
    ["Workload", "part", ({ kind, key }) => (kind === "app" ? link("app", { id: key }, key) : `${kind} ${key}`)],
    ["Team", "short", (route) => route.team],
    ["Requests", "number", (route) => number(route.requests)],
    ["Errors", "number", (route) => number(route.errors)],
  ],
  below: (page) => ingressNodes(/** @type {Routes["routes"]} */ (page).nodes),
};

export const routes = listScreen(ROUTES);

/** @type {Listing<Service>} */
export const SERVICES = {
  title: "Service names",
  route: "services",
  hint: "Name, virtual IP, port or role",
  states: ["ready", "unready", "unused"],
  empty: "No services. Each app gets a name when you add it.",
  command: ["network"],
  key: (one) => one.name,
  columns: () => [
    ["State", "short", (one) => state(one.state)],
    ["Name", "", (one) => link("service", { id: one.name }, one.name)],
    ["Virtual IP", "short", (one) => one.vip],
    ["Published", "part", (one) => one.published.join(", ")],
    ["Role", "short", (one) => link("role", { id: one.role }, one.role)],
    ["Ready", "number", (one) => `${number(one.backends_ready)} of ${number(one.backends)}`],
  ],
};

export const services = listScreen(SERVICES);

/** @type {Open} */
export const service =
  () =>
  async ({ id = "", skip: from }) => {
    const { rows: found, warnings } = await get("services", { id });
    const [view] = found;
    if (!view || !id) throw new Refusal(404, { message: `The service ${id} does not exist.` });
    const skip = Math.max(0, Number(from) || 0);
    const rows = view.endpoints.slice(skip, skip + ROWS);
    const endpoints = table(
      rows,
      (one) => one.task_id,
      [
        ["State", "short", (one) => state(one.ready ? "ready" : "unready")],
        ["Task", "", (one) => [link("task", { id: one.task_id }, one.task_id), quiet(one.reason)]],
        ["Agent", "short", (one) => link("agent", { id: one.agent_id }, one.hostname)],
        ["Address", "short", (one) => one.address],
        ["Ports", "part", (one) => one.ports.join(", ")],
      ],
      "No endpoints.",
    );
    return [
      heading(view.name, state(view.state)),
      problems(warnings),
      panel(
        "Service",
        facts({
          "DNS names": view.names.join(", "),
          "Virtual IP": view.vip,
          Published: view.published.join(", "),
          Framework: view.framework,
          Role: link("role", { id: view.role }, view.role),
        }),
      ),
      panel("Endpoints", [endpoints, pager({ matched: view.endpoints.length, skip, rows })]),
      command("network", "show", id),
    ];
  };
