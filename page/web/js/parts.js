// The pieces that screens are made of.

import { get, reason } from "./api.js";
import { h } from "./dom.js";
import { address, here } from "./route.js";
import { quoted } from "./words.js";

const TONES = {
  runs: /^(running|active|connected|healthy|live|stable|done|completed|finished|succeeded|full|leader|follower|standby|published|ready|in-use|complete)$/,
  fails:
    /^(fail|lost|error|gone|dropped|unreachable|disconnected|silent|suspect|disk-full|unhealthy|futile|offline|unpublished|unready|missing|incomplete|rolled back)/,
  rests:
    /^(held|suspended|scheduled|deactivated|drained|killed|removed|ended|blocked|paused|unused|disabled|kept|skipped)$/,
};

/** @type {(word: string) => string} The class of a state. */
export const tone = (word) => Object.entries(TONES).find(([, words]) => words.test(word))?.[0] ?? "waits";

/** @type {(said: string) => Tag} */
export function state(said) {
  const word = said.toLowerCase().replace("task_", "");
  return h("span", { class: `state ${tone(word)}` }, word);
}

/** @type {(text: string) => View} A sentence of the cluster's, with its `commands` set apart. */
export const prose = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? h("code", {}, part) : part));

/** @type {(...content: View[]) => Tag} */
export const quiet = (...content) => h("p", { class: "quiet" }, content);

/** @type {(...content: View[]) => Tag} */
export const row = (...content) => h("div", { class: "row" }, content);

/** @type {(left: View, right: View) => Tag} */
export const apart = (left, right) => h("div", { class: "row apart" }, row(left), row(right));

/** @type {(...panels: Tag[]) => Tag} */
export const columns = (...panels) => h("div", { class: "columns", key: panels[0]?.props.key }, panels);

/** @type {(screen: string, query: Query, ...content: View[]) => Tag} */
export const link = (screen, query, ...content) => h("a", { href: address(screen, query) }, content);

/** @type {(title: string, beside?: View, actions?: View) => Tag} */
export const heading = (title, beside, actions) => apart([h("h1", {}, title), beside], actions);

/** @type {(title: string, content: View, beside?: View) => Tag} */
export const panel = (title, content, beside) =>
  h("section", { key: title }, title && apart(h("h2", {}, title), beside), content);

/** @type {(all: Record<string, View>) => Tag} Names and values; without those that have none. */
export const facts = (all) =>
  h(
    "dl",
    {},
    Object.entries(all).map(([name, value]) => !!value && [h("dt", {}, name), h("dd", {}, value)]),
  );

/** @type {(param: string, chosen: string, choices: string[][]) => Tag} Each choice is a value and its label. */
export const tabs = (param, chosen, choices) =>
  h(
    "nav",
    { "aria-label": param },
    choices.map(([value, label]) =>
      h("a", { href: here({ [param]: value }), "aria-current": value === chosen }, label),
    ),
  );

/** @type {(error: unknown) => Tag} What stands in the place of a part that cannot be had. */
export const missing = (error) => quiet(prose(reason(error)));

/** @type {(lines: string[], headline?: string, next?: string) => Tag} Without a headline the first line is it. */
export function why(lines, headline, next) {
  const [first = "", ...rest] = headline ? [headline, ...lines] : lines;
  const details = h(
    "ul",
    { class: "quiet" },
    rest.map((line) => h("li", {}, prose(line))),
  );
  return panel("Why", [h("p", { class: "headline" }, prose(first)), next && h("p", {}, prose(next)), details]);
}

/** @type {(kind: string, id?: string) => Promise<string[]>} What `allot why` says. */
export const reasons = (kind, id) =>
  get("why", { kind, id }).then(
    ({ lines }) => lines,
    (error) => [reason(error)],
  );

/** @type {(...words: string[]) => Tag} The same question as a command. */
export const command = (...words) => quiet("In a terminal: ", h("code", {}, ["allot", ...words].map(quoted).join(" ")));
