// Usage: allocated and used resource hours by role, user and framework.

import { get, Refusal } from "../api.js";
import { h } from "../dom.js";
import { dateBox, pager, table } from "../lists.js";
import { apart, command, heading, missing, panel, prose, quiet, tabs } from "../parts.js";
import { here, search } from "../route.js";

const DAY = 86_400;
/** Agents report every 10 s, so asking more often shows nothing new. */
const REFRESH_SECONDS = 5;
const GROUPS = { role: "Role", user: "User", framework: "Framework" };
const HOURS = new Intl.NumberFormat("en", { minimumFractionDigits: 3, maximumFractionDigits: 3 });

/** @type {(n: number | null) => View} */
function hours(n) {
  if (n === null) return h("span", { class: "quiet" }, "unknown");
  return n > 0 && n < 0.001 ? "<0.001" : HOURS.format(n);
}

/** @type {Column<UsageRow>[]} */
const AMOUNTS = [
  ["Tasks started", "number", (row) => row.tasks_started.toLocaleString("en")],
  ["Core hours allocated", "number", (row) => hours(row.allocated_core_hours)],
  ["Core hours used", "number", (row) => hours(row.used_core_hours)],
  ["Memory GiB hours allocated", "number", (row) => hours(row.allocated_memory_gib_hours)],
  ["Memory GiB hours used", "number", (row) => hours(row.used_memory_gib_hours)],
  ["GPU hours allocated", "number", (row) => hours(row.allocated_gpu_hours)],
  ["GPU hours used", "number", (row) => hours(row.used_gpu_hours)],
];

/** @type {(seconds: number) => string} */
const utc = (seconds) => `${new Date(seconds * 1000).toISOString().slice(0, 16)}Z`;

/** @type {(date: string | undefined, offset: number) => number | undefined} */
function midnight(date, offset) {
  if (!date) return undefined;
  const seconds = Date.parse(`${date}T00:00Z`) / 1000;
  if (seconds >= 0) return seconds + offset;
  throw new Refusal(400, { message: `Invalid date "${date}": choose a day in 1970 or later.` });
}

/** @type {(params: Params) => Promise<View>} */
async function report({ first, last, by, role, user, framework, skip }) {
  const query = { since: midnight(first, 0), until: midnight(last, DAY), by, role, user, framework };
  const page = await get("accounting", { ...query, skip });
  /** @type {Column<UsageRow>[]} */
  const names = page.by.map((group, at) => [
    GROUPS[group],
    "",
    (row) =>
      row === page.total
        ? at === 0 && h("strong", {}, "Total")
        : h("a", { href: here({ [group]: row[group], by: "" }) }, row[group]),
  ]);
  const [since, until] = [utc(page.since), utc(page.until)];
  const flags = Object.entries({ ...query, since, until }).flatMap(([name, value]) =>
    value ? `--${name}=${value}` : [],
  );
  return [
    page.warnings.map((warning) => h("p", { class: "wrong" }, prose(`Incomplete: ${warning}.`))),
    panel(
      `${since} to ${until}`.replaceAll("T", " ").replaceAll("Z", " UTC"),
      [
        table(
          page.rows.length ? [...page.rows, page.total] : [],
          (row) => JSON.stringify([row.role, row.user, row.framework]),
          [...names, ...AMOUNTS],
          "No matching usage in this period. New usage appears after about 15 seconds.",
        ),
        pager(page),
        quiet("Allocated resources were set aside for tasks. Used resources were measured. GPU use is not measured."),
      ],
      h("a", { class: "button", href: `api/accounting.csv${search(query)}` }, "Download CSV"),
    ),
    command("usage", ...flags),
  ];
}

/** @type {Open} */
export function usage() {
  /** @type {{key: string, view: Promise<View>} | undefined} */
  let cached;
  return async (params, { now }) => {
    const key = `${search(params)} ${Math.floor(now / REFRESH_SECONDS)}`;
    if (cached?.key !== key) cached = { key, view: report(params).catch(missing) };
    const filters = Object.keys(GROUPS).map(
      (group) =>
        params[group] && quiet(`Only ${group} ${params[group]} `, h("a", { href: here({ [group]: "" }) }, "Clear")),
    );
    return [
      heading("Usage", filters),
      apart(
        [quiet("Group by"), tabs("by", params.by ?? "", [["", "All"], ...Object.entries(GROUPS)])],
        [dateBox("first", "First day"), dateBox("last", "Last day")],
      ),
      await cached.view,
    ];
  };
}
