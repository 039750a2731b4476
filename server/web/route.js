/**
 * The state that the URL fragment holds, so that links can be shared and never reach server logs.
 *
 * @module
 */

/** @typedef {Readonly<Record<string, string | number>>} RouteChange An empty string removes a parameter. */

export function currentRoute() {
  return new URLSearchParams(location.hash.slice(1));
}

/**
 * Returns the fragment, with its `#`, that results from a change.
 *
 * @param {RouteChange} change
 * @param {URLSearchParams} [route] Modified in place.
 */
export function fragmentOf(change, route = currentRoute()) {
  for (const [key, value] of Object.entries(change)) {
    if (value === "") route.delete(key);
    else route.set(key, String(value));
  }
  return `#${String(route).replaceAll("%2F", "/").replaceAll("%3A", ":").replaceAll("%40", "@")}`;
}

/**
 * Returns a link to a view, without the current view's parameters.
 *
 * @param {"history" | "jobs"} view
 * @param {RouteChange} parameters
 */
export function linkTo(view, parameters) {
  return fragmentOf(parameters, new URLSearchParams({ view }));
}
