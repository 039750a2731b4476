/**
 * The web UI's entry point. Connects the components and polls the daemon while the tab is visible.
 *
 * @module
 */
/** @import { ServerStatus } from "../../client/protocol/messages.ts" */
/** @import { DaemonStatistics } from "./api.js" */
import { Api, ApiError } from "./api.js";
import { Board } from "./board.js";
import { AccessKeyDialog, BreakDialog } from "./dialogs.js";
import { byId, setText } from "./element.js";
import { Feed } from "./feed.js";
import { Follower } from "./follower.js";
import { HealthPanel } from "./health.js";
import { HistoryView } from "./history.js";
import { Identity } from "./identity.js";
import { JobPanel } from "./jobs.js";
import { LockTable, SessionTable } from "./tables.js";
import { NamePanel } from "./name_panel.js";
import { Numbers } from "./numbers.js";
import { NamePattern } from "./pattern.js";
import { currentRoute, fragmentOf } from "./route.js";
import { BlockerSummary } from "./summary.js";
import { clockTime, duration, plural, sentence } from "./format.js";

const VIEWS = ["locks", "history", "jobs", "server"];
const RECENT_INTERVAL_MS = 60_000;
const POLL_INTERVAL_MS = 2_000;
/** A frozen server fails no request until it times out, so the page stops saying "Live" after this time. */
const RESPONSE_MS_MAX = 3_000;
/** The minimum and maximum interval between renders. */
const DRAW_MS_MIN = 200;
const DRAW_MS_MAX = 1_000;
/** Debounce delay for server-side searches. */
const TYPING_MS = 300;
/** A hidden tab disconnects after this time, because browsers allow only six connections per host. */
const HIDDEN_MS_MAX = 10_000;
const NOTICE_MS = 15_000;
/** The status shown instead of "Live" when the daemon is reachable but its store is not. */
const STORELESS = /** @type {const} */ ({
  phase: "storeless",
  why: "The store is unavailable. Acquires may fail, and the locks shown may no longer be held.",
});

class Page {
  #api = new Api(document.baseURI);
  #board = new Board();
  #follower;
  #summary;
  #locks;
  #sessions;
  #feed;
  #panel;
  #breakDialog;
  #accessKeys;
  #identity = new Identity(this.#api);
  #jobs = new JobPanel({ api: this.#api, identity: this.#identity, onChange: () => this.#draw() });
  #health = new HealthPanel(this.#api);
  #history = new HistoryView(this.#api);
  #numbers = new Numbers();
  #search = byId("search", HTMLInputElement);
  /** @type {ServerStatus | undefined} */
  #status;
  /** @type {DaemonStatistics | undefined} */
  #statistics;
  #view = "locks";
  #store = { isDown: false, warning: "" };
  #isPolling = false;
  /** Until the jobs and the health have been polled with this key, the page must not say that all is well. */
  #hasPolled = false;
  #isDrawingSoon = false;
  #drawnMs = 0;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #hiddenTimer;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #searchTimer;
  #refusedWhy = "";
  /** The last known phase of the follower. @type {Follower["phase"]} */
  #phase = "connecting";

  constructor() {
    const [api, board] = [this.#api, this.#board];
    const onOpen = (/** @type {string} */ name) => this.#navigate({ lock: name });
    const onTurn = () => this.#draw();
    this.#follower = new Follower({
      api,
      board,
      onChange: () => this.#changed(),
      onEvent: (event) => this.#feed.add(event, this.#now()),
    });
    this.#summary = new BlockerSummary({ api, board, onOpen });
    this.#locks = new LockTable({ board, onOpen, onTurn });
    this.#feed = new Feed({ onOpen });
    this.#sessions = new SessionTable({ api, identity: this.#identity, onTurn });
    this.#breakDialog = new BreakDialog({ api, onDone: (message) => this.#showBreakResult(message) });
    this.#panel = new NamePanel({
      api,
      onBreak: (breakable) => this.#breakDialog.open(breakable),
      onOpen,
      onClose: () => this.#navigate({ lock: "" }),
    });
    this.#accessKeys = new AccessKeyDialog({
      api,
      onAccessKey: (accessKey) => this.#setAccessKey(accessKey),
    });
  }

  start() {
    this.#api.setAccessKey(this.#accessKeys.saved);
    this.#applyUrl();
    this.#follower.start();
    setInterval(() => this.#poll(), POLL_INTERVAL_MS);
    setInterval(() => this.#phase === "live" && this.#history.loadRecent(), RECENT_INTERVAL_MS);
    setInterval(() => this.#draw(), DRAW_MS_MAX);
    this.#search.addEventListener("input", () => this.#onSearch());
    addEventListener("hashchange", () => this.#applyUrl());
    document.addEventListener(
      "visibilitychange",
      () => this.#onVisibilityChange(document.visibilityState === "visible"),
    );
    // The back/forward cache can freeze the page with its connection open and its timers stopped.
    addEventListener("pagehide", () => this.#follower.stop());
  }

  /**
   * Stores the search text or the selected lock in the URL fragment. Empty values are removed.
   *
   * @param {{ readonly find?: string, readonly lock?: string }} change
   */
  #navigate(change) {
    const hash = fragmentOf(change);
    if (hash === (location.hash || "#")) return;
    // Opening a lock adds a history entry, but typing in the search box does not.
    if (change.lock) location.hash = hash;
    else history.replaceState(null, "", hash === "#" ? location.pathname + location.search : hash);
  }

  /** Applies the view, the search text and the selected lock from the URL fragment. */
  #applyUrl() {
    const params = currentRoute();
    this.#showView(params);
    const [find, lock] = [params.get("find") ?? "", params.get("lock") ?? ""];
    if (find !== this.#search.value) {
      this.#search.value = find;
      this.#onSearch();
    }
    this.#breakDialog.close();
    if (lock !== "") this.#panel.open(lock);
    else this.#panel.close();
  }

  /** @param {URLSearchParams} route */
  #showView(route) {
    const view = this.#view = VIEWS.find((name) => name === route.get("view")) ?? "locks";
    document.body.dataset["shown"] = view;
    for (const link of byId("views", HTMLElement).querySelectorAll("a")) {
      link.setAttribute("aria-current", String(link.dataset["link"] === view));
    }
    if (view === "history") this.#history.load();
    if (view === "server") this.#sessions.poll().then(() => this.#drawSoon());
    const job = route.get("job");
    if (job !== null) this.#jobs.expand(job);
    this.#drawSoon();
  }

  #changed() {
    const { phase, prefix, isTruncated } = this.#follower;
    if (phase === "refused" && this.#phase !== "refused") this.#poll();
    if (phase === "live" && this.#phase !== "live") {
      this.#poll();
      this.#history.loadRecent();
      // The list turned out to be truncated, so an earlier search must be repeated on the server.
      if (isTruncated && new NamePattern(this.#search.value).prefix !== prefix) this.#onSearch();
    }
    this.#phase = phase;
    this.#drawSoon();
  }

  #now() {
    return this.#api.clock.at(Date.now());
  }

  async #poll() {
    const { phase } = this.#follower;
    // Skip if the previous poll is still running, or if the UI is not connected.
    if (this.#isPolling || phase === "paused" || phase === "connecting" || this.#identity.isRejected) return;
    this.#isPolling = true;
    const startMs = Date.now();
    const silenceTimer = setTimeout(() => this.#follower.checkResponseSince(startMs), RESPONSE_MS_MAX);
    try {
      if (await this.#identity.poll()) this.#reload();
      else if (!this.#identity.isRejected) await this.#pollComponents();
    } finally {
      clearTimeout(silenceTimer);
      this.#isPolling = false;
    }
    this.#drawSoon();
  }

  async #pollComponents() {
    const mayMonitor = this.#identity.may("monitor");
    await Promise.all([
      this.#summary.poll(),
      this.#follower.poll(),
      this.#pollStore(),
      this.#jobs.poll(),
      this.#panel.poll(),
      mayMonitor && this.#pollStatus(),
      mayMonitor && this.#health.poll(),
      this.#view === "server" && this.#sessions.poll(),
      this.#view === "history" && this.#history.poll(),
    ]);
    // The key can have changed in the meantime.
    this.#hasPolled = this.#identity.may("read");
  }

  async #pollStore() {
    const store = await this.#api.storeCheck();
    if (store) this.#store = store;
    // The daemon itself has become unreachable, so its store is no longer the one to blame.
    else if (this.#phase === "stale") this.#store = { ...this.#store, isDown: false };
  }

  async #pollStatus() {
    try {
      this.#status = await this.#api.status();
      this.#statistics = await this.#api.statistics();
    } catch (error) {
      // The follower reports the failure.
      if (!(error instanceof ApiError)) throw error;
    }
  }

  #onSearch() {
    const { value } = this.#search;
    this.#navigate({ find: value });
    this.#draw();
    clearTimeout(this.#searchTimer);
    const { isTruncated, prefix } = this.#follower;
    // The board is incomplete, so run a prefix search on the server.
    if (isTruncated || prefix !== "") {
      this.#searchTimer = setTimeout(() => this.#follower.start(new NamePattern(value).prefix), TYPING_MS);
    }
  }

  /** @param {boolean} isVisible */
  #onVisibilityChange(isVisible) {
    clearTimeout(this.#hiddenTimer);
    if (!isVisible) this.#hiddenTimer = setTimeout(() => this.#follower.stop(), HIDDEN_MS_MAX);
    else if (this.#follower.phase === "paused") this.#follower.start();
  }

  /** @param {string | undefined} accessKey */
  #setAccessKey(accessKey) {
    this.#api.setAccessKey(accessKey);
    this.#identity.reset();
    this.#reload();
  }

  /** Discards everything that was loaded with the previous access key or permissions, and starts again. */
  #reload() {
    this.#api.abortRequests();
    this.#hasPolled = false;
    this.#status = undefined;
    this.#statistics = undefined;
    this.#refusedWhy = "";
    this.#breakDialog.close();
    byId("notice", HTMLElement).hidden = true;
    byId("notice", HTMLElement).replaceChildren();
    this.#summary.reset();
    this.#sessions.reset();
    this.#jobs.reset();
    this.#health.reset();
    this.#feed.reset();
    this.#panel.reset();
    this.#history.reset();
    this.#follower.restart();
    this.#showView(currentRoute());
    this.#draw();
  }

  /**
   * Displays the result of breaking a lock.
   *
   * @param {string} message
   */
  #showBreakResult(message) {
    const notice = byId("notice", HTMLElement);
    notice.hidden = false;
    setText(notice, message);
    setText(byId("announcer", HTMLElement), message);
    setTimeout(() => {
      if (notice.textContent === message) notice.hidden = true;
    }, NOTICE_MS);
    this.#panel.showResult(message);
    this.#panel.poll();
    this.#poll();
  }

  #drawSoon() {
    if (this.#isDrawingSoon) return;
    this.#isDrawingSoon = true;
    const waitMs = Math.max(0, this.#drawnMs + DRAW_MS_MIN - performance.now());
    setTimeout(() => this.#draw(), waitMs);
  }

  #draw() {
    this.#isDrawingSoon = false;
    this.#drawnMs = performance.now();
    // Render the status first, so that an exception below cannot leave a stale "Live".
    this.#drawState();
    const { phase, prefix, isTruncated, lastResponseMs } = this.#follower;
    const isStale = phase === "stale" || phase === "paused";
    // Freeze ages at the last update while the data is stale.
    const now = isStale ? this.#api.clock.at(lastResponseMs) : this.#now();
    const search = this.#search.value;
    const isLoaded = phase !== "connecting" && phase !== "refused" && this.#identity.may("read");
    const placeholder = isLoaded ? undefined : this.#identity.placeholder("read");
    const scope = this.#scope;
    this.#identity.show();
    const jobCount = this.#jobs.show(now);
    const stuck = this.#summary.show({
      now,
      isLoaded: isLoaded && prefix === "",
      isCurrent: this.#hasPolled && !isStale && !this.#store.isDown && this.#caveat === "",
      hasAlerts: this.#health.show() || jobCount > 0,
      scope,
    });
    this.#locks.show({ search, now, placeholder, scope, isTruncated, isPart: prefix !== "" });
    if (this.#follower.phase === "live") this.#feed.seed(this.#board, this.#api);
    this.#feed.show({ search, nowMs: now, placeholder });
    this.#sessions.show(now);
    const { heldCount: held, waitingCount: waiting } = this.#board;
    this.#numbers.show(isLoaded && !isTruncated ? { held, waiting } : undefined, this.#statistics);
    this.#drawDaemon(stuck, jobCount);
  }

  /** Why the page cannot say that all is well, although the locks are up to date. Empty if it can. */
  get #caveat() {
    if (this.#summary.isOutdated) return "The blocked requests cannot be loaded";
    if (this.#jobs.isOutdated) return "The jobs cannot be loaded, so a failed one may be missing";
    if (this.#health.isOutdated) return "The health of the servers cannot be loaded";
    // With that permission, the health report has the same warning.
    return this.#identity.may("monitor") ? "" : this.#store.warning;
  }

  /** Qualifies a statement about all locks, if the board covers only some names. */
  get #scope() {
    if (this.#follower.isTruncated) return `among the first ${plural(this.#board.size, "name")}`;
    return this.#identity.readsAll ? "" : "among the names that you may read";
  }

  #drawState() {
    const { phase: dataPhase, lastResponseMs } = this.#follower;
    // Requests stall while the store is down, which also makes the data stale.
    const isStoreless = this.#store.isDown && (dataPhase === "live" || dataPhase === "stale");
    const { phase, why } = isStoreless ? STORELESS : this.#follower;
    const state = byId("state", HTMLElement);
    state.dataset["phase"] = phase;
    document.body.dataset["phase"] = dataPhase;
    setText(
      state,
      {
        connecting: "Connecting",
        live: "Live",
        stale: "Not live",
        storeless: "Store down",
        refused: "No access",
        paused: "Paused",
      }[phase],
    );
    const stale = byId("stale", HTMLElement);
    const caveat = phase === "live" ? this.#caveat : "";
    stale.hidden = (phase === "live" && caveat === "") || (phase === "connecting" && why === "");
    const lastUpdated = dataPhase === "stale"
      ? ` Last updated at ${clockTime(this.#api.clock.at(lastResponseMs))}, ${
        duration(Date.now() - lastResponseMs)
      } ago.`
      : "";
    setText(stale, sentence(caveat || why || "Connecting to the server") + lastUpdated);
    if (phase !== "refused" || this.#refusedWhy === why) return;
    this.#refusedWhy = why;
    this.#accessKeys.open(why);
  }

  /**
   * @param {string} stuck Describes the blocked requests, if there are any.
   * @param {number} jobCount
   */
  #drawDaemon(stuck, jobCount) {
    const status = this.#status;
    const name = status?.server ?? "distrilock";
    const counts = [stuck, jobCount > 0 && plural(jobCount, "job alert")];
    const title = [...counts.filter(Boolean), name].join(" · ");
    if (document.title !== title) document.title = title;
    const daemon = byId("daemon", HTMLElement);
    setText(daemon, status?.server ?? "");
    byId("draining", HTMLElement).hidden = !status?.draining;
    setText(
      byId("about", HTMLElement),
      status
        ? `Version ${status.version}, up ${
          duration(status.uptime)
        }, ${status.store} store, ${status.guarantee} guarantee.`
        : "",
    );
  }
}

new Page().start();
