// The screens that are one searchable list.

import { get, Refusal } from "./api.js";
import { h } from "./dom.js";
import { choice, pager, searchBox, table, unfiltered } from "./lists.js";
import { command, heading, missing, panel, prose, quiet } from "./parts.js";
import { number } from "./words.js";

/** @type {(warnings?: string[]) => View} */
export const problems = (warnings = []) =>
  warnings.length > 0 &&
  panel(
    "Problems",
    h(
      "ul",
      {},
      warnings.map((line) => h("li", {}, prose(line))),
    ),
  );

/** @type {<T>(list: Listing<T>, rows: T[], now: number, empty?: string) => Tag} */
export const rowsOf = (list, rows, now, empty) => table(rows, list.key, list.columns(now), empty);

/** @type {<T>(list: Listing<T>, query: Query) => Promise<Listed<T>>} */
export const fetched = (list, query) => /** @type {Promise<never>} */ (get(list.route, query));

/** @type {<T>(list: Listing<T>) => Open} */
export const listScreen =
  (list) =>
  () =>
  async (params, { now }) => {
    const page = await fetched(list, params).catch((error) => {
      // Its framework does not run.
      if (error instanceof Refusal && error.status === 404) return error;
      throw error;
    });
    if (page instanceof Refusal) return [heading(list.title), panel("", missing(page))];
    const filters = [searchBox(list.hint), list.states && choice("state", "any state", ...list.states)];
    return [
      heading(list.title, quiet(number(page.matched)), filters),
      problems(page.warnings),
      panel("", [rowsOf(list, page.rows, now, unfiltered(params, list.empty)), pager(page)]),
      list.below?.(page),
      command(...list.command),
    ];
  };
