// Functions and maps: the list, and one function with its output and failed events.

import { button } from "../actions.js";
import { ask, named, patient } from "../api.js";
import { h } from "../dom.js";
import { listScreen } from "../listing.js";
import { ROWS, table } from "../lists.js";
import { following } from "../output.js";
import { columns, command, facts, heading, link, missing, panel, prose, quiet, state, why } from "../parts.js";
import { address } from "../route.js";
import { clock, mib, number, span } from "../words.js";

/** @type {(word: string) => Tag} An idle job waits, but an idle function does not. */
const stateOf = (word) => (word === "idle" ? h("span", { class: "state rests" }, word) : state(word));

/** @type {Listing<FunctionRow>} */
export const FUNCTIONS = {
  title: "Functions",
  route: "functions",
  hint: "Name, role or runtime",
  states: ["running", "idle", "waiting", "failed"],
  empty: "No functions. Add one with `allot function add hello.py`.",
  command: ["function", "list"],
  key: (one) => one.id,
  columns: () => [
    ["State", "short", (one) => stateOf(one.state)],
    [
      "Function",
      "",
      (one) => [
        link("function", { id: one.id }, one.name),
        " ",
        h(
          "span",
          { class: "quiet" },
          one.runtime === "allot.python" ? "Python executor" : one.is_map ? "map" : one.runtime,
        ),
        h("p", {}, prose(one.problem ?? "")),
      ],
    ],
    ["Role", "short", (one) => one.role && link("role", { id: one.role }, one.role)],
    ["Workers", "number", (one) => number(one.workers)],
    ["Waiting", "number", (one) => number(one.waiting)],
    ["Failed events", "number", (one) => number(one.failed_events)],
  ],
};

export const functions = listScreen(FUNCTIONS);

/** @type {(trigger: Trigger) => View} */
const described = ({ type, method, path, expression, bucket, prefix, suffix }) =>
  h("p", {}, [type, method, path, expression, bucket, prefix, suffix && `*${suffix}`].filter(Boolean).join(" "));

/** @type {(url: string) => View} */
const linked = (url) => h("p", {}, /^https?:\/\//.test(url) ? h("a", { href: url }, url) : url);

/** @type {(route: string, total: number) => Promise<View>} */
async function failedEvents(route, total) {
  /** @type {FailedEvent[]} */
  const events = await ask("GET", `${route}/failed`);
  const rows = table(events.slice(0, ROWS), (event) => event.request_id, [
    ["Accepted", "short", (event) => clock(event.accepted)],
    ["Error", "", (event) => event.error],
    ["Event", "", (event) => h("code", {}, event.payload.slice(0, 200))],
    ["Attempts", "number", (event) => number(event.attempts)],
  ]);
  return panel("Failed events", rows, [
    quiet(`${number(total)} in all`),
    button("Retry", () => ask("POST", `${route}/failed`)),
    button("Delete", () => ask("DELETE", `${route}/failed`), "Delete all failed events permanently?"),
  ]);
}

/** @type {Open} */
export function oneFunction({ id = "" }) {
  const route = named("functions", id);
  const output = patient(quiet("Loading …"));
  return async () => {
    /** @type {FunctionView} */
    const view = await ask("GET", route);
    const { definition: settings, problem } = view;
    const [written, failed, { items }] = await Promise.all([
      output(() =>
        /** @type {Promise<{text: string}>} */ (ask("GET", `${route}/logs`, { after: 0 })).then(
          ({ text }) => following("log", text.replace(/\r\n?/g, "\n") || "No output."),
          missing,
        ),
      ),
      view.failed_events > 0 && failedEvents(route, view.failed_events).catch(missing),
      /** @type {Promise<{items: Explanation[]}>} */ (ask("GET", "function-why", { id })),
    ]);
    const [reason] = items;
    const remove = button(
      "Remove",
      () => ask("DELETE", route).then(() => location.assign(address("functions"))),
      `Remove ${view.name}, with its queued and failed events?`,
    );
    const workers = link("tasks", { text: `function.${view.unique_name}.` }, `${number(view.workers)} running`);
    return [
      heading(view.name, stateOf(reason?.state ?? "idle"), remove),
      !!(problem || view.url_problem) && why([], reason?.headline ?? problem ?? "", reason?.next),
      columns(
        panel(
          "Settings",
          facts({
            Role: settings.role && link("role", { id: settings.role }, settings.role),
            Code: settings.code.image?.name ?? `${settings.handler} (${settings.runtime})`,
            Memory: mib(settings.memory_mib),
            Timeout: span(settings.timeout_secs),
            Variables: Object.keys(settings.environment).join(", "),
            Modified: clock(view.modified),
          }),
        ),
        panel(
          "Calls",
          facts({
            Workers: [workers, settings.workers_max !== null && `, at most ${number(settings.workers_max)}`],
            Waiting: number(view.waiting),
            Triggers: settings.triggers.length ? settings.triggers.map(described) : "none",
            URL: Object.keys(view.urls).length > 0 && Object.values(view.urls).map(linked),
          }),
        ),
      ),
      failed,
      panel("Output", written),
      command("function", "show", id),
    ];
  };
}
