/**
 * Launches headless Chromium with a fresh profile.
 *
 * @module
 */
import { type Browser, type BrowserContext, chromium } from "playwright-core";
import { eventually } from "../../../support/eventually.ts";

/** Disables background network traffic, and the sandbox, which does not work as root. */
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
/** The flags of Playwright's own launcher that affect page behaviour. */
const PLAYWRIGHT_FLAGS = [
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
/** Browser startup timeout, in milliseconds. */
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
 * Launches a browser that closes on disposal. Playwright creates and removes the profile, because child
 * processes keep writing to it briefly after the browser exits.
 */
export async function openBrowser(executablePath: string): Promise<BrowserContext & AsyncDisposable> {
  // Enable the back/forward cache, as in users' browsers.
  const ignoreDefaultArgs = ["--disable-back-forward-cache"];
  return await openContext(await chromium.launch({ executablePath, args: ARGUMENTS, ignoreDefaultArgs }));
}

async function openContext(browser: Browser): Promise<BrowserContext & AsyncDisposable> {
  return Object.assign(await browser.newContext(), {
    async [Symbol.asyncDispose]() {
      await browser.close();
      // Playwright deletes a file without awaiting it, which the sanitizer would report as a leak. Queue an
      // operation behind that deletion and wait for it.
      await Deno.remove(`${import.meta.filename}.none`).catch(() => {});
    },
  });
}

/** One browser for several tests. */
export interface SharedBrowser extends AsyncDisposable {
  /** Opens a fresh browser context, which is removed on disposal. */
  open(): Promise<BrowserContext & AsyncDisposable>;
}

/** Kills the browser when stdin closes, so that it does not outlive a killed test run. */
const GUARD = `"$@" & read -r _; kill $!; wait`;

/**
 * Launches a browser shared by several tests. Each test uses its own connection, to satisfy the leak
 * sanitizers.
 */
export async function shareBrowser(executablePath: string): Promise<SharedBrowser> {
  const profile = Deno.makeTempDirSync({ prefix: "distrilock-browser-" });
  const own = ["--remote-debugging-port=0", `--user-data-dir=${profile}`, ...PLAYWRIGHT_FLAGS, "about:blank"];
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
      // Playwright removes a temporary directory without awaiting it. The profile is removed on disposal.
      return await openContext(
        await chromium.connectOverCDP(`http://127.0.0.1:${port}`, { artifactsDir: profile }),
      );
    },
    async [Symbol.asyncDispose]() {
      await guard.stdin.close();
      await guard.status;
      // Child processes keep writing to the profile briefly after the browser exits.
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
