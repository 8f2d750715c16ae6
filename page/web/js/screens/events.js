// The events screen: the cluster's events by time.

import { get } from "../api.js";
import { choice, pager, searchBox } from "../lists.js";
import { command, heading, panel, quiet } from "../parts.js";
import * as tables from "../tables.js";

/** @type {Open} */
export function events() {
  /** @type {Routes["events"] | undefined} */
  let page;
  let shownAt = "";
  return async (params) => {
    // New rows come at the top, and would push away the one that somebody is at.
    const rests = shownAt === location.hash && !!document.querySelector("tbody:hover, tbody:focus-within");
    if (!page || !rests) [shownAt, page] = [location.hash, await get("events", params)];
    const filters = [
      searchBox("Search events"),
      choice("state", "all but offers", "agent", "framework", "task", "task-failed", "offer"),
    ];
    return [
      heading("Events", rests && quiet("paused while the table has the pointer or focus"), filters),
      panel("", [tables.events(page.rows), pager(page)]),
      command("events"),
    ];
  };
}
