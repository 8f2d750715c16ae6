// Apps as a tree of their groups.

import { bar } from "../charts.js";
import { h } from "../dom.js";
import { listScreen } from "../listing.js";
import { link, state } from "../parts.js";
import { counted, mib, number } from "../words.js";

/** @type {(node: GroupNode) => View} */
function branch({ id, depth, is_group, apps }) {
  const name = id.slice(id.lastIndexOf("/") + 1);
  const indent = Array.from({ length: depth }, () => h("span", { class: "indent" }));
  if (!is_group) return [indent, link("app", { id }, name)];
  const count = h("span", { class: "quiet" }, ` ${counted(apps, "app")}`);
  return [indent, link("groups", { text: `${id}/` }, h("strong", {}, `${name}/`)), count];
}

/** @type {Listing<GroupNode>} */
const GROUPS = {
  title: "Groups",
  route: "groups",
  hint: "Id or label",
  empty: "No apps. An id such as `/shop/web` puts an app in the group `/shop`.",
  command: ["app", "list"],
  key: (node) => `${node.id} ${node.is_group}`,
  columns: () => [
    ["State", "short", (node) => state(node.state)],
    ["Group or app", "", branch],
    [
      "Running",
      "part",
      ({ running, instances }) => [`${number(running)} of ${number(instances)}`, bar(instances, { c0: running })],
    ],
    ["Cores requested", "number", (node) => number(node.cpus)],
    ["Memory requested", "number", (node) => mib(node.mem)],
  ],
};

export const groups = listScreen(GROUPS);
