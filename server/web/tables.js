/**
 * The lock and session tables. Pagination keeps rendering cheap with thousands of locks, and plain tables
 * work with every screen reader.
 *
 * @module
 */
/** @import { SessionState } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
/** @import { Identity } from "./identity.js" */
/** @import { Board, Entry, Limit } from "./board.js" */
import { ApiError } from "./api.js";
import { contendersOf } from "./board.js";
import { byId, element, nameButton, reconcileChildren, replaceAll, setText } from "./element.js";
import {
  duration,
  formatCount,
  limitText,
  locationOf,
  MODE_MEANINGS,
  modeOf,
  nameOf,
  plural,
  processOf,
  searchMatcher,
  shortDuration,
} from "./format.js";

/** Comparators by column. Ties stay in name order. */
const ORDERS = Object.freeze({
  name: () => 0,
  holder: (/** @type {Entry} */ a, /** @type {Entry} */ b) => compare(holderOf(a), holderOf(b)),
  age: (/** @type {Entry} */ a, /** @type {Entry} */ b) => sinceOf(a.held) - sinceOf(b.held),
  waiting: (/** @type {Entry} */ a, /** @type {Entry} */ b) => {
    const [first, second] = [contendersOf(a), contendersOf(b)];
    return second.count - first.count || sinceOf(first.waiting) - sinceOf(second.waiting) ||
      b.waitingCount - a.waitingCount;
  },
});

/** The lock table, with one row per name. By default, names with the most waiters come first. */
export class LockTable {
  #board;
  #onOpen;
  /** @type {Map<string, LockRow>} */
  #rows = new Map();
  #page = 0;
  /** @type {keyof typeof ORDERS} */
  #order = "waiting";
  #isReversed = false;
  #search = "";
  /** The cached result of filtering and sorting. @type {{ key: string, entries: readonly Entry[] }} */
  #matches = { key: "", entries: [] };
  #body = byId("lock-rows", HTMLElement);
  #count = byId("locks-count", HTMLElement);
  #empty = byId("locks-empty", HTMLElement);
  #heads = byId("locks", HTMLElement).querySelectorAll("th[data-order]");
  #pager;

  /**
   * @param {{ readonly board: Board, readonly onOpen: (name: string) => void, readonly onTurn: () => void }}
   *   options
   */
  constructor({ board, onOpen, onTurn }) {
    this.#board = board;
    this.#onOpen = onOpen;
    this.#pager = new Pager(byId("lock-pager", HTMLElement), {
      onTurn: (direction) => {
        this.#page += direction;
        onTurn();
        byId("locks", HTMLElement).scrollIntoView({ block: "start" });
      },
    });
    for (const head of this.#heads) {
      head.querySelector("button")?.addEventListener("click", () => {
        this.#sort(/** @type {keyof typeof ORDERS} */ (head.getAttribute("data-order")));
        onTurn();
      });
    }
  }

  /** @param {keyof typeof ORDERS} order */
  #sort(order) {
    this.#isReversed = order === this.#order && !this.#isReversed;
    this.#order = order;
    this.#page = 0;
    for (const head of this.#heads) {
      const isSorted = head.getAttribute("data-order") === order;
      // Ages and waits are sorted in descending order.
      const isDescending = (order === "age" || order === "waiting") !== this.#isReversed;
      if (isSorted) head.setAttribute("aria-sort", isDescending ? "descending" : "ascending");
      else head.removeAttribute("aria-sort");
    }
  }

  /**
   * @param {object} state
   * @param {string} state.search
   * @param {number} state.now
   * @param {string | undefined} state.placeholder What to show while the board is not loaded.
   * @param {string} state.scope Which names the board covers, as a phrase, or "" for all.
   * @param {boolean} state.isTruncated
   * @param {boolean} state.isPart Whether the board holds the result of a server-side prefix search.
   */
  show({ search, now, placeholder, scope, isTruncated, isPart }) {
    if (search !== this.#search) this.#page = 0;
    this.#search = search;
    const matches = this.#find(search);
    const pages = Math.max(1, Math.ceil(matches.length / ROWS_MAX));
    this.#page = Math.min(Math.max(0, this.#page), pages - 1);
    const start = this.#page * ROWS_MAX;
    const shown = matches.slice(start, start + ROWS_MAX);
    this.#showRows(shown, now);
    const hasReasons = shown.some(({ held }) => held.some(({ reason }) => reason !== undefined));
    byId("lock-table", HTMLElement).classList.toggle("no-reasons", !hasReasons);
    const total = `${formatCount(this.#board.size)}${isTruncated ? "+" : ""}`;
    const count = search === "" ? total : `${formatCount(matches.length)} of ${total}`;
    setText(this.#count, placeholder === undefined ? count : "");
    byId("lock-table", HTMLElement).hidden = matches.length === 0;
    this.#empty.hidden = matches.length > 0;
    setText(this.#empty, placeholder ?? emptyMessage(search, isPart, scope));
    this.#pager.show({
      label: `${formatCount(start + 1)}–${formatCount(start + shown.length)} of ${
        formatCount(matches.length)
      }${isTruncated ? " or more; search by name prefix to find the rest" : ""}`,
      hasBack: this.#page > 0,
      hasNext: this.#page < pages - 1,
    });
  }

  /** Returns the matching entries, sorted. @param {string} search */
  #find(search) {
    const board = this.#board;
    const key = JSON.stringify([board.version, this.#order, this.#isReversed, search]);
    if (key === this.#matches.key) return this.#matches.entries;
    const isMatch = searchMatcher(search);
    const entries = board.names.flatMap((name) => {
      const entry = board.get(name);
      return entry && isMatch(name, [...entry.held, ...entry.waiting]) ? [entry] : [];
    });
    entries.sort(ORDERS[this.#order]);
    if (this.#isReversed) entries.reverse();
    this.#matches = { key, entries };
    return entries;
  }

  /**
   * @param {readonly Entry[]} entries
   * @param {number} now
   */
  #showRows(entries, now) {
    /** @type {Map<string, LockRow>} */
    const rows = new Map();
    for (const entry of entries) {
      const row = this.#rows.get(entry.name) ?? new LockRow(entry.name, this.#onOpen);
      row.show(entry, now);
      rows.set(entry.name, row);
    }
    this.#rows = rows;
    reconcileChildren(this.#body, [...rows.values()].map((row) => row.element));
  }
}

class LockRow {
  element;
  #kind = element("span", { class: "tag" });
  #limit = element("span", { class: "limit" });
  #mode = element("span", { class: "mode" });
  #holder = element("bdi", { class: "who" });
  #location = element("bdi", { class: "hint" });
  #others = element("span", { class: "others" });
  #reason = element("bdi");
  #age = element("span", { class: "num" });
  #waiting = element("span", { class: "num" });
  #standbys = element("span", { class: "standbys" });

  /**
   * @param {string} name
   * @param {(name: string) => void} onOpen
   */
  constructor(name, onOpen) {
    this.element = element(
      "tr",
      { role: "row" },
      element(
        "th",
        { role: "rowheader", scope: "row" },
        nameButton(name, onOpen),
        " ",
        this.#kind,
        this.#limit,
      ),
      cell(
        "holder",
        element("span", { dir: "ltr" }, this.#holder, this.#others, " ", this.#mode, this.#location),
      ),
      cell("reason", this.#reason),
      cell("age", this.#age),
      cell("waiting", this.#waiting, this.#standbys),
    );
  }

  /**
   * @param {Entry} entry
   * @param {number} now
   */
  show(entry, now) {
    const { held: [holder], heldCount, slots, limit } = entry;
    const { waiting, count: waitingCount } = contendersOf(entry);
    const standbyCount = entry.waitingCount - waitingCount;
    setText(this.#standbys, standbyCount === 0 ? "" : plural(standbyCount, "standby"));
    setText(this.#kind, holder?.kind ?? "");
    this.#kind.hidden = holder?.kind === undefined;
    replaceAll(this.#limit, limit ? limitBadge(limit, now) : []);
    this.element.classList.toggle("semaphore", slots !== undefined);
    // Most locks are exclusive, so only other modes get a badge.
    const mode = holder && (holder.mode !== "EX" || holder.convertingTo) ? modeOf(holder) : "";
    setText(this.#mode, mode === "PR" ? "shared" : mode);
    this.#mode.hidden = mode === "";
    this.#mode.title = holder ? MODE_MEANINGS[holder.mode] : "";
    const who = holder ? nameOf(holder) : "no local holder";
    // One process can hold several slots.
    const unlistedCount = heldCount - entry.held.length;
    const holderCount = new Set(entry.held.map(processOf)).size + unlistedCount;
    // The unlisted slots can belong to any number of processes.
    const bound = slots !== undefined && unlistedCount > 0 ? "up to " : "";
    const more = holderCount > 1 ? ` and ${bound}${formatCount(holderCount - 1)} more` : "";
    if (slots === undefined) {
      setText(this.#holder, limit && !holder ? "" : who);
      setText(this.#others, limit && !holder ? "not in use" : more);
    } else {
      setText(this.#holder, `${formatCount(heldCount)} of ${plural(slots, "slot")}`);
      setText(this.#others, holder ? `: ${who}${more}` : "");
    }
    // With several holders, one location would seem to belong to all of them.
    setText(this.#location, holder && holderCount === 1 ? ` ${locationOf(holder)}` : "");
    setText(this.#reason, holder?.reason ?? "");
    setText(this.#age, holder ? shortDuration(now - holder.since) : "");
    const longest = waiting.length === 0 ? "" : ` for ${shortDuration(now - sinceOf(waiting))}`;
    setText(this.#waiting, waitingCount === 0 ? "" : `${formatCount(waitingCount)}${longest}`);
    for (const { parentElement } of [this.#holder, this.#reason]) {
      if (parentElement && parentElement.title !== parentElement.textContent) {
        parentElement.title = parentElement.textContent ?? "";
      }
    }
  }
}

/**
 * @param {Limit} limit
 * @param {number} now
 */
function limitBadge({ slots, by, at }, now) {
  return [
    element("span", { class: "tag warn" }, limitText(slots)),
    ` ${shortDuration(now - at)}\u00a0ago by `,
    element("bdi", { title: by }, by),
  ];
}

/**
 * Makes a cell for the column with that class.
 *
 * @param {string} column
 * @param {...(HTMLElement | string)} children
 */
function cell(column, ...children) {
  return element("td", { role: "cell", class: column }, ...children);
}

/** @param {Entry} entry */
function holderOf({ held: [holder] }) {
  return holder ? nameOf(holder) : "";
}

/** @param {Entry["held"]} parties */
function sinceOf(parties) {
  return parties.reduce((oldest, { since }) => Math.min(oldest, since), Number.MAX_SAFE_INTEGER);
}

/**
 * @param {string} a
 * @param {string} b
 */
function compare(a, b) {
  return a < b ? -1 : Number(a > b);
}

/**
 * @param {string} search
 * @param {boolean} isPart
 * @param {string} scope
 */
function emptyMessage(search, isPart, scope) {
  if (search === "") return `${`No locks are held ${scope}`.trim()}.`;
  if (isPart) {
    return `No name starts with “${search}”. With this many locks, only prefix search is available.`;
  }
  return `No lock, client, host or reason matches “${search}”.`;
}

/** @typedef {SessionState & { readonly count: number }} SessionGroup A session, or a client's leases. */

/** The session table, which requires the admin permission. */
export class SessionTable {
  #api;
  #identity;
  #page = 0;
  /** Undefined until loaded. @type {readonly SessionGroup[] | undefined} */
  #groups;
  #isTruncated = false;
  /** @type {Map<string, SessionRow>} */
  #rows = new Map();
  #table = byId("session-table", HTMLElement);
  #body = byId("session-rows", HTMLElement);
  #count = byId("sessions-count", HTMLElement);
  #empty = byId("sessions-empty", HTMLElement);
  #pager;

  /** @param {{ readonly api: Api, readonly identity: Identity, readonly onTurn: () => void }} options */
  constructor({ api, identity, onTurn }) {
    this.#api = api;
    this.#identity = identity;
    this.#pager = new Pager(byId("session-pager", HTMLElement), {
      onTurn: (direction) => {
        this.#page += direction;
        onTurn();
      },
    });
  }

  /** Discards the data, after the access key has changed. */
  reset() {
    this.#page = 0;
    this.#groups = undefined;
  }

  /** Loads the sessions. The follower reports failures. */
  async poll() {
    if (!this.#identity.may("admin")) return;
    try {
      const sessions = [];
      /** @type {string | null} */
      let after = "";
      while (after !== null && sessions.length < SESSIONS_MAX) {
        const page = await this.#api.sessions({ after, limit: SESSIONS_PER_REQUEST });
        sessions.push(...page.sessions);
        after = page.next;
      }
      this.#groups = groupsOf(sessions);
      this.#isTruncated = after !== null;
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
    }
  }

  /** @param {number} now */
  show(now) {
    const groups = this.#groups ?? [];
    const pages = Math.max(1, Math.ceil(groups.length / ROWS_MAX));
    const page = this.#page = Math.min(Math.max(0, this.#page), pages - 1);
    this.#table.hidden = groups.length === 0;
    this.#empty.hidden = groups.length > 0;
    setText(this.#empty, this.#groups ? "No clients are connected." : this.#identity.placeholder("admin"));
    const note = this.#isTruncated ? ` in the first ${plural(SESSIONS_MAX, "session")}` : "";
    setText(this.#count, this.#groups ? formatCount(groups.length) + note : "");
    /** @type {Map<string, SessionRow>} */
    const rows = new Map();
    for (const group of groups.slice(page * ROWS_MAX, (page + 1) * ROWS_MAX)) {
      const key = `${group.session} ${group.count > 1}`;
      const row = this.#rows.get(key) ?? new SessionRow(group);
      row.show(group, now);
      rows.set(key, row);
    }
    this.#rows = rows;
    reconcileChildren(this.#body, [...rows.values()].map((row) => row.element));
    this.#pager.show({ label: `Page ${page + 1} of ${pages}`, hasBack: page > 0, hasNext: page < pages - 1 });
  }
}

/**
 * Combines the leases of each client, because every lease is a session of its own.
 *
 * @param {readonly SessionState[]} sessions
 * @returns {SessionGroup[]}
 */
function groupsOf(sessions) {
  // Hide HTTP sessions without locks or waits, such as the web UI's own event stream.
  const shown = sessions.filter(({ transport, locks, waits }) => transport !== "http" || locks + waits > 0);
  /** @type {Map<string, SessionGroup>} */
  const groups = new Map();
  for (const each of shown) {
    const key = each.transport === "lease" ? JSON.stringify([each.subject, each.client]) : each.session;
    const group = groups.get(key) ?? { ...each, count: 0, locks: 0, waits: 0 };
    groups.set(key, {
      ...group,
      count: group.count + 1,
      since: Math.min(group.since, each.since),
      locks: group.locks + each.locks,
      waits: group.waits + each.waits,
    });
  }
  return [...groups.values()];
}

class SessionRow {
  element;
  #key = element("span", { class: "key hint" });
  #state = element("span", { class: "tag" });
  #age = element("span", { class: "num" });
  #locks = element("span", { class: "num" });
  #waits = element("span", { class: "num" });

  /** @param {SessionGroup} session */
  constructor(session) {
    const isGroup = session.count > 1;
    const name = isGroup && !session.client?.name ? session.subject ?? "unnamed" : nameOf(session);
    this.element = element(
      "tr",
      { role: "row" },
      element(
        "th",
        { role: "rowheader", scope: "row" },
        element("bdi", { class: "who" }, name),
        element("bdi", { class: "hint" }, ` ${locationOf(session)}`),
        this.#key,
      ),
      cell("state", this.#state),
      cell("age", this.#age),
      cell("count", this.#locks),
      cell("count", this.#waits),
      cell("session", element("span", { class: "mono hint" }, isGroup ? "" : session.session)),
    );
  }

  /**
   * @param {SessionGroup} session
   * @param {number} now
   */
  show({ state: connection, transport, since, grace, expires, locks, waits, count, subject, keyId }, now) {
    // A session can be resumed with another key.
    setText(this.#key, keyId === undefined ? "" : `Key: ${subject} ${keyId}`);
    // A lease has no connection.
    const state = transport === "lease" ? "lease" : connection;
    this.#state.dataset["state"] = state;
    const expiryText = expires === undefined ? "" : `, expires in ${duration(expires - now)}`;
    // A lease ends with its TTL. The grace period of its session is only an internal upper bound.
    const hasGrace = grace !== undefined && expires === undefined && state !== "lease";
    const graceText = hasGrace ? `, grace period ${duration(grace)}` : "";
    setText(this.#state, count > 1 ? plural(count, "lease") : `${state}${expiryText}${graceText}`);
    setText(this.#age, shortDuration(now - since));
    setText(this.#locks, formatCount(locks));
    setText(this.#waits, formatCount(waits));
  }
}

/** Rows per page. */
const ROWS_MAX = 25;
/** The maximum number of sessions to load. */
const SESSIONS_MAX = 10_000;
const SESSIONS_PER_REQUEST = 1_000;

/** The Previous and Next buttons below a table. */
class Pager {
  #nav;
  #label = element("span", { class: "hint" });
  #back = element("button", { type: "button", class: "quiet" }, "Previous");
  #next = element("button", { type: "button", class: "quiet" }, "Next");

  /**
   * @param {HTMLElement} nav
   * @param {{ readonly onTurn: (direction: -1 | 1) => void }} options
   */
  constructor(nav, { onTurn }) {
    this.#nav = nav;
    this.#back.addEventListener("click", () => onTurn(-1));
    this.#next.addEventListener("click", () => onTurn(1));
    nav.append(this.#back, this.#label, this.#next);
  }

  /** @param {{ readonly label: string, readonly hasBack: boolean, readonly hasNext: boolean }} state */
  show({ label, hasBack, hasNext }) {
    this.#nav.hidden = !hasBack && !hasNext;
    setText(this.#label, label);
    // Unlike `disabled`, `aria-disabled` lets a focused button keep the focus.
    this.#back.setAttribute("aria-disabled", String(!hasBack));
    this.#next.setAttribute("aria-disabled", String(!hasNext));
  }
}
