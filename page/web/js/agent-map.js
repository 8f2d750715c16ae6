// The agents as a map: who uses each one, and which of its free room is held or stranded.

import { bar, swatch } from "./charts.js";
import { h } from "./dom.js";
import { quiet, row, tone } from "./parts.js";
import { address } from "./route.js";
import { serial } from "./tables.js";
import { amount } from "./words.js";

/** @type {(cells: MapCell[], dense: boolean, size: string) => Tag} */
export const grid = (cells, dense, size) =>
  h(
    "div",
    { class: `map ${size}${dense ? " dense" : ""}` },
    cells.map(({ id, host, state, words, picture }) => {
      const title = `${host}: ${state}, ${words}`;
      const props = { key: id, href: address("agent", { id }), class: tone(state), title, tabindex: dense && -1 };
      return h("a", props, !dense && [host, serial(id)], picture, !dense && size === "large" && quiet(words));
    }),
  );

/** @type {(parts: RoomParts, teams: string[]) => [string, string, number][]} The class, name and amount of each part. */
function pieces(parts, teams) {
  /** @type {[string, string, number][]} */
  const taken = teams.map((team, at) => [`c${at}`, team, parts.teams[at]]);
  taken.push(["rests", "others", parts.others], ["held", "held", parts.held], ["stranded", "stranded", parts.stranded]);
  const free = taken.reduce((rest, [, , n]) => rest - n, parts.total);
  taken.push(["free", "free", free]);
  return taken.filter(([, , n]) => n >= 0.001);
}

/** @type {(id: string, path: string) => Tag} Held and stranded room differ from teams in more than colour. */
const pattern = (id, path) =>
  h("pattern", { id, width: 6, height: 6, patternUnits: "userSpaceOnUse" }, h("path", { class: id, d: path }));

/** @type {(map: Routes["occupancy"], resource: string, namedMax: number, size: string) => View} */
export function teamMap({ teams, all, cells }, resource, namedMax, size) {
  const drawn = cells.map(({ parts, ...agent }) => {
    const shown = pieces(parts, teams);
    const words = shown.map(([, name, n]) => `${name} ${amount(resource, n)}`).join(", ");
    return { ...agent, words, picture: bar(parts.total, Object.fromEntries(shown.map(([tone, , n]) => [tone, n]))) };
  });
  const patterns = [pattern("held", "M0 6L6 0M-1 1L1 -1M5 7L7 5"), pattern("stranded", "M0 0L6 6M0 6L6 0")];
  return [
    row(
      pieces(all, teams).map(([tone, name, n]) => swatch(`${name} ${amount(resource, n)}`, tone)),
      h("svg", { class: "patterns", "aria-hidden": true }, patterns),
    ),
    grid(drawn, cells.length > namedMax, size),
  ];
}
