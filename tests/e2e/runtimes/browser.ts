/**
 * Chromium, without a window and with a new profile.
 *
 * @module
 */
import { type Browser, type BrowserContext, chromium } from "playwright-core";
import { eventually } from "../../support/eventually.ts";

/** Nothing but the pages of the test: no sandbox where tests run as root, no calls home. */
const ARGUMENTS = [
  "--headless",
  "--no-sandbox",
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];
/** What the driver adds when it starts a browser itself, as far as pages notice it. */
const UNHURRIED = [
  "--disable-background-timer-throttling",
  "--disable-backgrounding-occluded-windows",
  "--disable-renderer-backgrounding",
  // Else each window starts a process for its address bar.
  "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup",
  "--hide-scrollbars",
  "--no-default-browser-check",
  "--password-store=basic",
  "--use-mock-keychain",
];
/** Longest time until a browser listens, in milliseconds. */
const START_MS = 30_000;
const PATHS = ["/usr/bin/chromium", "/usr/bin/chromium-browser", "/usr/bin/google-chrome"];

/** Path of the browser, or undefined where there is none. */
export function findChromium(): string | undefined {
  return PATHS.find((path) => {
    try {
      return Deno.statSync(path).isFile;
    } catch (error) {
      if (error instanceof Deno.errors.NotFound) return false;
      throw error;
    }
  });
}

/**
 * Starts a browser, closed at the end. Its profile is the driver's to make and to remove: processes of the
 * browser go on writing into it for a moment after the browser itself has ended.
 */
export async function openBrowser(executablePath: string): Promise<BrowserContext & AsyncDisposable> {
  // Users have this cache.
  const ignoreDefaultArgs = ["--disable-back-forward-cache"];
  return await openContext(await chromium.launch({ executablePath, args: ARGUMENTS, ignoreDefaultArgs }));
}

async function openContext(browser: Browser): Promise<BrowserContext & AsyncDisposable> {
  return Object.assign(await browser.newContext(), {
    async [Symbol.asyncDispose]() {
      await browser.close();
      // The driver then deletes a file without waiting for that, which a test would count as left open. This
      // waits in the same line.
      await Deno.remove(`${import.meta.filename}.none`).catch(() => {});
    },
  });
}

/** One browser for several tests. */
export interface SharedBrowser extends AsyncDisposable {
  /** A new profile in it, which is gone at the end. */
  open(): Promise<BrowserContext & AsyncDisposable>;
}

/** Ends the browser when the standard input ends, so also with a test run that is killed. */
const GUARD = `"$@" & read -r _; kill $!; wait`;

/**
 * Starts a browser for several tests. Each connects to it anew and leaves nothing open, as the sanitizers
 * want.
 */
export async function shareBrowser(executablePath: string): Promise<SharedBrowser> {
  const profile = Deno.makeTempDirSync({ prefix: "distrilock-browser-" });
  const own = ["--remote-debugging-port=0", `--user-data-dir=${profile}`, ...UNHURRIED, "about:blank"];
  const guard = new Deno.Command("sh", {
    args: ["-c", GUARD, "sh", executablePath, ...ARGUMENTS, ...own],
    stdin: "piped",
    stdout: "null",
    stderr: "null",
  }).spawn();
  const port = await eventually("the browser listens", () => {
    try {
      // The file is empty for a moment.
      return Deno.readTextFileSync(`${profile}/DevToolsActivePort`).split("\n")[0] || undefined;
    } catch (error) {
      if (error instanceof Deno.errors.NotFound) return undefined;
      throw error;
    }
  }, START_MS);
  return {
    async open() {
      // The driver removes a directory of its own without waiting for that; the profile goes at the end.
      return await openContext(
        await chromium.connectOverCDP(`http://127.0.0.1:${port}`, { artifactsDir: profile }),
      );
    },
    async [Symbol.asyncDispose]() {
      await guard.stdin.close();
      await guard.status;
      // Its processes write into the profile for a moment after the browser has ended.
      await eventually("the profile is gone", () => {
        try {
          Deno.removeSync(profile, { recursive: true });
          return true;
        } catch {
          return false;
        }
      });
    },
  };
}
