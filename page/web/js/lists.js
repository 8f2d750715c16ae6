// Tables, their filters and their pages. The server filters and cuts; rows are real, so the browser finds text in them.

import { h } from "./dom.js";
import { prose, quiet, row } from "./parts.js";
import { current, here } from "./route.js";
import { number } from "./words.js";

export const ROWS = 100;

/** @type {<T>(rows: T[], key: (row: T) => string | number, columns: Column<T>[], empty?: string) => Tag} */
export function table(rows, key, columns, empty = "Nothing matches.") {
  if (!rows.length) return quiet(prose(empty));
  const head = columns.map(([label, kind]) => h("th", { class: kind, scope: "col" }, label));
  const body = rows.map((one) => {
    const cells = columns.map(([label, kind, cell]) => h("td", { class: kind, "data-label": label }, cell(one)));
    return h("tr", { key: key(one) }, cells);
  });
  return h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body));
}

/** @type {(page: Listed<unknown>) => View} */
export function pager({ matched, skip, rows }) {
  const end = skip + rows.length;
  return (
    matched > ROWS &&
    row(
      quiet(`${number(skip + 1)} to ${number(end)} of ${number(matched)}`),
      skip > 0 && h("a", { key: "previous", href: here({ skip: Math.max(0, skip - ROWS) }) }, "Previous"),
      end < matched && h("a", { key: "next", href: here({ skip: end }) }, "Next"),
    )
  );
}

/** @type {(param: string, label: string) => Props} A field that stands for a part of the address. */
const bound = (param, label) => ({
  name: param,
  "aria-label": label,
  oninput: (/** @type {{target: HTMLInputElement}} */ { target }) => location.replace(here({ [param]: target.value })),
  drawn: (/** @type {HTMLInputElement} */ field) => {
    const value = current().params[param] ?? "";
    if (field.value !== value) field.value = value;
  },
});

/** @type {(hint: string) => Tag} */
export const searchBox = (hint) => h("input", { type: "search", size: 32, placeholder: hint, ...bound("text", hint) });

/** @type {(param: string, label: string) => Tag} */
export const dateBox = (param, label) =>
  h("label", {}, h("span", { class: "quiet" }, label), h("input", { type: "date", ...bound(param, label) }));

/** @type {(param: string, plain: string, ...values: string[]) => Tag} `plain` says what no value means. */
export const choice = (param, plain, ...values) =>
  h(
    "select",
    bound(param, param),
    h("option", { value: "" }, plain),
    values.map((value) => h("option", {}, value)),
  );

/** @type {(params: Params, advice: string) => string | undefined} What an empty list says when no filter emptied it. */
export const unfiltered = (params, advice) => (params.text || params.state ? undefined : advice);
