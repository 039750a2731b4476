/**
 * The web UI's static files. Importing them as text embeds them in the binary, so the daemon needs no read
 * permission for them. They are served unchanged, with no build step
 * (`docs/internals/design/observability.md#the-web-ui`).
 *
 * @module
 */
import { createHash } from "node:crypto";
import pattern from "../../client/protocol/pattern.js" with { type: "text" };
import api from "./api.js" with { type: "text" };
import app from "./app.js" with { type: "text" };
import board from "./board.js" with { type: "text" };
import dialogs from "./dialogs.js" with { type: "text" };
import element from "./element.js" with { type: "text" };
import follower from "./follower.js" with { type: "text" };
import feed from "./feed.js" with { type: "text" };
import health from "./health.js" with { type: "text" };
import history from "./history.js" with { type: "text" };
import historyText from "./history_text.js" with { type: "text" };
import identity from "./identity.js" with { type: "text" };
import limitForm from "./limit_form.js" with { type: "text" };
import route from "./route.js" with { type: "text" };
import timeline from "./timeline.js" with { type: "text" };
import jobs from "./jobs.js" with { type: "text" };
import tables from "./tables.js" with { type: "text" };
import namePanel from "./name_panel.js" with { type: "text" };
import numbers from "./numbers.js" with { type: "text" };
import overview from "./overview.js" with { type: "text" };
import summary from "./summary.js" with { type: "text" };
import format from "./format.js" with { type: "text" };
import icon from "./icon.svg" with { type: "text" };
import pageStyle from "./page.css" with { type: "text" };
import page from "./page.html" with { type: "text" };

export interface Asset {
  readonly type: string;
  readonly text: string;
  /** The ETag, a hash of the content. */
  readonly tag: string;
}

/** Content types by file extension. */
const TYPES: Readonly<Record<string, string>> = {
  css: "text/css; charset=utf-8",
  html: "text/html; charset=utf-8",
  js: "text/javascript; charset=utf-8",
  svg: "image/svg+xml; charset=utf-8",
};

/** Assets by URL path. */
export const ASSETS: ReadonlyMap<string, Asset> = new Map([
  asset("/", page),
  asset("/web/icon.svg", icon),
  asset("/web/page.css", pageStyle),
  asset("/web/api.js", api),
  asset("/web/app.js", app),
  asset("/web/board.js", board),
  asset("/web/dialogs.js", dialogs),
  asset("/web/element.js", element),
  asset("/web/feed.js", feed),
  asset("/web/follower.js", follower),
  asset("/web/health.js", health),
  asset("/web/history.js", history),
  asset("/web/history_text.js", historyText),
  asset("/web/identity.js", identity),
  asset("/web/limit_form.js", limitForm),
  asset("/web/route.js", route),
  asset("/web/timeline.js", timeline),
  asset("/web/jobs.js", jobs),
  asset("/web/tables.js", tables),
  asset("/web/name_panel.js", namePanel),
  asset("/web/numbers.js", numbers),
  asset("/web/overview.js", overview),
  asset("/web/pattern.js", pattern),
  asset("/web/summary.js", summary),
  asset("/web/format.js", format),
]);

function asset(path: string, text: string): [string, Asset] {
  const [, extension = "html"] = /\.([a-z]+)$/.exec(path) ?? [];
  const digest = createHash("sha256").update(text).digest("base64url").slice(0, 22);
  return [path, { type: TYPES[extension] ?? "", text, tag: `"${digest}"` }];
}
