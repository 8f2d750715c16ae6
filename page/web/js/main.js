// The frame: which screen the address names, drawing it again and again, and the keys.

import { entered } from "./actions.js";
import { ask, Refusal, reason } from "./api.js";
import { byId, h, patch } from "./dom.js";
import { heading, link, missing, prose, state } from "./parts.js";
import { address, current } from "./route.js";
import { clock } from "./words.js";

/** @type {(module: string, name: string) => () => Promise<Open>} */
const code = (module, name) => async () => (await import(`./screens/${module}.js`))[name];

/** @type {Record<string, [string, string, () => Promise<Open>]>} Each screen's menu item and tab, and its code. */
const SCREENS = {
  "": ["Cluster", "Overview", code("cluster", "cluster")],
  map: ["Cluster", "Map", code("map", "map")],
  replicas: ["Cluster", "Replicas", code("replicas", "replicas")],
  events: ["Cluster", "Events", code("events", "events")],
  apps: ["Apps", "All apps", code("apps", "apps")],
  app: ["Apps", "All apps", code("apps", "app")],
  "app-form": ["Apps", "All apps", code("app-form", "appForm")],
  groups: ["Apps", "Groups", code("groups", "groups")],
  deployments: ["Apps", "Deployments", code("deployments", "deployments")],
  jobs: ["Jobs", "Queue", code("jobs", "jobs")],
  cluster: ["Jobs", "Queue", code("jobs", "cluster")],
  job: ["Jobs", "Queue", code("jobs", "job")],
  "job-form": ["Jobs", "Queue", code("job-form", "jobForm")],
  schedules: ["Jobs", "Schedules", code("schedules", "schedules")],
  schedule: ["Jobs", "Schedules", code("schedules", "schedule")],
  functions: ["Functions", "", code("functions", "functions")],
  function: ["Functions", "", code("functions", "oneFunction")],
  spark: ["Spark", "", code("spark", "spark")],
  pods: ["Kubernetes", "", code("kubernetes", "pods")],
  pod: ["Kubernetes", "", code("kubernetes", "pod")],
  stacks: ["Stacks", "", code("stacks", "stacks")],
  stack: ["Stacks", "", code("stacks", "stack")],
  tasks: ["Tasks", "", code("tasks", "tasks")],
  task: ["Tasks", "", code("tasks", "task")],
  routes: ["Network", "Routes", code("network", "routes")],
  services: ["Network", "Service names", code("network", "services")],
  service: ["Network", "Service names", code("network", "service")],
  agents: ["Agents", "All agents", code("agents", "agents")],
  agent: ["Agents", "All agents", code("agents", "agent")],
  pools: ["Agents", "Pools", code("pools", "pools")],
  pool: ["Agents", "Pools", code("pools", "pool")],
  volumes: ["Agents", "Volumes", code("volumes", "volumes")],
  sharing: ["Sharing", "Shares", code("sharing", "sharing")],
  framework: ["Sharing", "Shares", code("sharing", "framework")],
  role: ["Sharing", "Shares", code("sharing", "role")],
  usage: ["Sharing", "Usage", code("usage", "usage")],
  "what-if": ["Sharing", "What if", code("what-if", "whatIf")],
  find: ["", "", code("find", "find")],
};

/** @type {(name: string, level: 0 | 1, chosen: string, item?: string) => View} Links to the first screen of each label. */
function menu(name, level, chosen, item) {
  const links = Object.entries(SCREENS)
    .filter(([, place]) => place[level] && (item === undefined || place[0] === item))
    .filter(([, place], at, all) => place[level] !== all[at - 1]?.[1][level])
    .map(([screen, place]) => h("a", { href: address(screen), "aria-current": place[level] === chosen }, place[level]));
  return links.length > 0 && h("nav", { key: name, class: name.toLowerCase(), "aria-label": name }, links);
}

/** A master that takes longer for its sums counts as gone. */
const SILENT_MS = 8000;

const main = byId("main");
/** @type {{name: string, left: AbortController, draw?: Draw, drawn?: boolean} | undefined} */
let opened;
/** @type {Cluster | undefined} */
let known;
let round = 0;
let timer = 0;

/** @type {(event: Event) => void} */
function find(event) {
  event.preventDefault();
  location.hash = address("find", { id: entered(event).find.trim() });
}

/** @type {(trouble?: unknown) => void} The last data stay, grey, under what is wrong. */
function drawFrame(trouble) {
  const [item = "", tab = ""] = SCREENS[current().screen] ?? [];
  const box = {
    id: "find",
    name: "find",
    type: "search",
    size: 24,
    placeholder: "Search ( / )",
    "aria-label": "Find",
  };
  patch(byId("header"), [
    h("strong", {}, "Allotment"),
    menu("Screens", 0, item),
    h("form", { role: "search", onsubmit: find }, h("input", box)),
    known?.visitor,
    !!known?.has_session && h("a", { href: "logout" }, "Sign out"),
    state(trouble ? "offline" : "live"),
    menu("Tabs", 1, tab, item),
  ]);
  const masters = known && known.masters.length > 1 ? known.masters : [];
  patch(
    byId("trouble"),
    !!trouble && [
      prose(reason(trouble)),
      known ? `. Showing data from ${clock(known.now)}.` : ".",
      masters.length > 0 && [
        " Masters:",
        masters.map((at) => [" ", h("a", { href: `//${at}/ui/${location.hash}` }, at)]),
      ],
    ],
  );
  main.classList.toggle("stale", !!trouble);
}

/** @type {(error: unknown) => View} */
function refused(error) {
  if (!(error instanceof Refusal) || error.status === 0) throw error;
  return [
    heading(error.status === 404 ? "Not found" : "Cannot show this page"),
    missing(error),
    link("", {}, "Back to the cluster"),
  ];
}

async function draw() {
  clearTimeout(timer);
  const [mine, begun] = [++round, performance.now()];
  const { screen, params } = current();
  const name = address(screen, { id: params.id, framework: params.framework });
  if (opened?.name !== name) {
    opened?.left.abort();
    opened = { name, left: new AbortController() };
  }
  const shown = opened;
  try {
    const [, , load] = Object.hasOwn(SCREENS, screen) ? SCREENS[screen] : SCREENS[""];
    /** @type {Cluster} */
    const cluster = await ask("GET", "cluster", {}, undefined, SILENT_MS);
    const open = await load();
    shown.draw ??= open(params, shown.left.signal);
    const view = await shown.draw(params, cluster).catch(refused);
    if (mine !== round) return;
    known = cluster;
    if (!shown.drawn) {
      main.replaceChildren();
      main.focus({ preventScroll: true });
      shown.drawn = true;
    }
    patch(main, view);
    document.title = `${main.querySelector("h1")?.textContent} · Allotment`;
    drawFrame();
  } catch (error) {
    if (mine !== round) return;
    if (!(error instanceof Refusal)) reportError(error);
    else if (error.leader) location.replace(`//${error.leader}/ui/${location.hash}`);
    drawFrame(error);
  }
  // A slow answer is asked for less often, and a hidden tab asks for nothing.
  if (!document.hidden) timer = setTimeout(draw, Math.min(5000, Math.max(1000, 5 * (performance.now() - begun))));
}

/** @type {(by: number) => void} To the first link of the next or the previous row. */
function step(by) {
  const rows = [...main.querySelectorAll("tbody tr:has(a)")];
  const at = rows.findIndex((row) => row.contains(document.activeElement));
  rows[Math.max(0, at + by)]?.querySelector("a")?.focus();
}

addEventListener("keydown", (event) => {
  const target = /** @type {Element} */ (event.target);
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey || target.closest("dialog")) return;
  if (target.matches("input, textarea, select")) {
    if (event.key !== "Escape") return;
    main.focus({ preventScroll: true });
  } else if (event.key === "/") byId("find").focus();
  else if (event.key === "j") step(1);
  else if (event.key === "k") step(-1);
  else if (event.key === "Escape" && current().screen) history.back();
  else return;
  event.preventDefault();
});
for (const news of ["hashchange", "redraw", "visibilitychange"]) addEventListener(news, draw);
draw();
