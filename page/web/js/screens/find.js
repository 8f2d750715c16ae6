// Where is it, and why so?

import { get, patient } from "../api.js";
import { fetched, rowsOf } from "../listing.js";
import { command, heading, link, panel, quiet, why } from "../parts.js";
import * as tables from "../tables.js";
import { number } from "../words.js";
import { FUNCTIONS } from "./functions.js";
import { PODS } from "./kubernetes.js";
import { ROUTES, SERVICES } from "./network.js";
import { REPLICAS } from "./replicas.js";
import { SCHEDULES } from "./schedules.js";
import { STACKS } from "./stacks.js";
import { VOLUMES } from "./volumes.js";

const SHOWN = 10;

/** @type {<T>(title: string, screen: string, query: Query, page: Listed<T>, draw: (rows: T[]) => View) => View} */
const some = (title, screen, query, { matched, rows }, draw) =>
  matched > 0 && panel(title, draw(rows.slice(0, SHOWN)), link(screen, query, `All ${number(matched)}`));

/** @type {<T>(list: Listing<T>) => (text: string, now: number) => Promise<View>} A slow list delays no other. */
function searcher(list) {
  const load = patient(null);
  return (text, now) =>
    load(() =>
      fetched(list, { text }).then(
        (page) => some(list.title, list.route, { text }, page, (rows) => rowsOf(list, rows, now)),
        () => null,
      ),
    );
}

/** @type {Open} */
export function find({ id: text = "" }) {
  const searchers = [
    searcher(FUNCTIONS),
    searcher(PODS),
    searcher(SCHEDULES),
    searcher(STACKS),
    searcher(ROUTES),
    searcher(SERVICES),
    searcher(VOLUMES),
    searcher(REPLICAS),
  ];
  return async (_, { now }) => {
    const [, cluster, proc] = /^(\d+)\.(\d+)$/.exec(text) ?? [];
    const everywhere = { text, state: "all", sort: "newest" };
    const asked = await Promise.allSettled([
      cluster
        ? get("job", { cluster, proc }).then(({ lines }) => [link("job", { id: text }, `Open job ${text}`), why(lines)])
        : get("why", { id: text }).then(({ kind, id, lines }) => [
            link(kind, { id }, `Open ${kind} ${id}`),
            why(lines),
          ]),
      get("apps", { text }).then((page) => some("Apps", "apps", { text }, page, tables.apps)),
      get("clusters", { text }).then((page) => some("Jobs", "jobs", { text }, page, tables.clusters)),
      get("agents", { text }).then((page) => some("Agents", "agents", { text }, page, tables.agents)),
      get("tasks", everywhere).then((page) =>
        some("Tasks", "tasks", everywhere, page, (rows) => tables.tasks(rows, now)),
      ),
      ...searchers.map((search) => search(text, now)),
    ]);
    const found = asked.map((answer) => answer.status === "fulfilled" && answer.value).filter(Boolean);
    return [
      heading(`Find ${text}`),
      found.length ? found : quiet("No results. Try part of a name, an id or a host."),
      command("why", text),
    ];
  };
}
