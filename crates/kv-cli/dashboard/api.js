// Requests to the dashboard server. Each one includes the token from the page URL.

const token = new URLSearchParams(location.search).get("token") ?? "";

/** @type {EventSource | undefined} */
let source;
/** @type {string | undefined} */
let opened;

/**
 * Replaces the event subscription with `query`, or unsubscribes if `query` is undefined.
 * @param {string | undefined} query
 * @param {(event: ServerEvent) => void} receive
 */
export function subscribe(query, receive) {
  if (query === opened) return;
  opened = query;
  source?.close();
  if (query === undefined) return;
  source = new EventSource(`api/events?token=${encodeURIComponent(token)}&${query}`);
  source.onmessage = (message) => receive(JSON.parse(message.data));
}

/** @param {string} path @param {object} body */
async function post(path, body) {
  const request = { method: "POST", body: JSON.stringify(body) };
  const response = await fetch(`api/${path}?token=${encodeURIComponent(token)}`, request).catch(() => {
    throw new Error("the dashboard server is not responding; check that it is still running");
  });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** @param {string} cluster @param {Change} change @returns {Promise<Preview>} */
export const preview = (cluster, change) => post("preview", { cluster, change });

/** @param {string} cluster @param {Preview} previewed @returns {Promise<unknown>} */
export const apply = (cluster, { change, version }) => post("apply", { cluster, change, version });

/** @param {string} cluster @param {string} key @returns {Promise<KeyDetails>} */
export const lookUp = (cluster, key) => post("key", { cluster, key });

/** The message of a failed request. @param {unknown} error */
export const textOf = (error) => (error instanceof Error ? error.message : String(error));
