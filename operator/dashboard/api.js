// The page's requests. Each carries the token of the page's own URL.

const token = new URLSearchParams(location.search).get("token") ?? "";

/** @type {EventSource | undefined} */
let source;
/** @type {string | undefined} */
let opened;

/**
 * Has the server send the events that `query` asks for, in place of earlier ones; none without a query.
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
    throw new Error("the dashboard does not answer; see whether it still runs");
  });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** @param {string} cluster @param {Change} change @returns {Promise<Preview>} */
export const preview = (cluster, change) => post("preview", { cluster, change });

/** @param {string} cluster @param {Preview} previewed @returns {Promise<unknown>} */
export const apply = (cluster, { change, version }) => post("apply", { cluster, change, version });
