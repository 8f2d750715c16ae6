// Reads a task's output, continuing where the previous read ended.

import { get } from "./api.js";
import { h } from "./dom.js";

/** So many letters stay in the browser. */
const KEPT = 500_000;
// biome-ignore lint/suspicious/noControlCharactersInRegex: colours for a terminal, which are left out
const ESCAPES = /\u001b\[[0-9;?]*[A-Za-z]/g;

/** @type {(text: string) => string} */
export const plain = (text) => text.replace(ESCAPES, "");

/** @type {WeakSet<Element>} Where the reader has scrolled back. */
const detached = new WeakSet();

/** @type {(key: string, content: View) => Tag} Text that follows its end, but only while the reader is there. */
export const following = (key, content) =>
  h(
    "pre",
    {
      key,
      tabindex: 0,
      onscroll: (/** @type {{target: Element}} */ { target }) =>
        void (target.scrollTop + target.clientHeight < target.scrollHeight - 8
          ? detached.add(target)
          : detached.delete(target)),
      drawn: (/** @type {Element} */ box) => detached.has(box) || box.scrollTo(0, box.scrollHeight),
    },
    content,
  );

/** @type {(task: Query) => (path: string) => Promise<Tag>} */
export function follower(task) {
  /** @type {{path: string, pieces: {key: string, text: string}[], offset?: number, file?: string}} */
  let read = { path: "", pieces: [] };
  return async (path) => {
    const before = read.path === path ? read : { path, pieces: [] };
    const { text, skipped, offset, file } = await get("tail", {
      ...task,
      path,
      offset: before.offset,
      file: before.file,
    });
    const piece = { key: `${file} ${offset}`, text: (skipped ? "[…]\n" : "") + plain(text) };
    const pieces = text ? [...before.pieces.slice(-2000), piece] : before.pieces;
    while (pieces.reduce((n, { text }) => n + text.length, 0) > KEPT) pieces.shift();
    if (text || before !== read) read = { path, pieces, offset, file };
    return following(path, pieces.length ? pieces.map(({ key, text }) => h("span", { key }, text)) : "No output.");
  };
}
