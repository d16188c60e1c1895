// Requests, errors and latency as the proxies' clients experience them.

import { chart } from "../chart.js";
import { h } from "../dom.js";
import { compact, count, duration, number, sum } from "../format.js";
import { percentile } from "../samples.js";
import { answers, state } from "../store.js";
import { gaps, message, note, nothing, panel, table } from "../widgets.js";

/** Maximum number of error codes listed. */
const CODES = 10;

/** @type {import("./load.js").Chart[]} */
const CHARTS = [
  { title: "Client requests per second", series: [["proxyRequests", "All proxies"]], format: compact },
  {
    title: "Client errors per second",
    series: [
      ["proxyRefused", "Refused"],
      ["proxyTimedOut", "Timed out"],
      ["proxyFailed", "From nodes"],
    ],
    format: compact,
  },
  {
    title: "Client latency",
    series: [
      ["proxyP99", "p99"],
      ["proxyP50", "Median"],
    ],
    format: duration,
    least: 0.1,
  },
];

function errors() {
  const all = answers("proxies").flatMap(({ answer }) => answer.traffic.codes);
  const codes = [...new Map(all.map(({ code, remedy }) => [code, remedy]))].map(([code, remedy]) => {
    const same = all.filter((one) => one.code === code);
    return { code, remedy, recent: sum(same, (one) => one.recent), total: sum(same, (one) => one.total) };
  });
  codes.sort((a, b) => b.recent - a.recent || b.total - a.total);
  const rows = codes
    .slice(0, CODES)
    .map(({ code, recent, total, remedy }) => [
      h("code", {}, code),
      number(recent),
      number(total),
      h("p", {}, message(`${remedy}.`)),
    ]);
  return panel(
    "Errors by code",
    codes.length > CODES && note(`${CODES} of ${codes.length}`),
    rows.length > 0
      ? table(["Code", ">Last minute", ">Since start", "What to do"], rows)
      : nothing("proxies", "The proxies report no error codes."),
  );
}

function byProxy() {
  const all = answers("proxies");
  const rows = state.shown.samples.proxies.fresh().map((proxy) => {
    const p99 = percentile([proxy], 0.99);
    return [
      h("span.name", {}, proxy.name),
      compact(proxy.requests),
      compact(proxy.refused + proxy.timedOut + proxy.failed),
      p99 ? duration(p99) : "–",
      number(all.find(({ node }) => node === proxy.name)?.answer.traffic.waiting ?? 0),
    ];
  });
  const rejected = sum(all, ({ answer }) => answer.traffic.rejectedConnections);
  const evicted = sum(all, ({ answer }) => answer.traffic.evictedClients);
  return (
    rows.length > 0 &&
    panel(
      "Proxies",
      undefined,
      table(["Proxy", ">Requests/s", ">Errors/s", ">p99", ">Waiting clients"], rows),
      rejected > 0 &&
        note(
          `${count(rejected, "connection")} rejected at the client limit. Look for connection leaks, or add proxies.`,
        ),
      evicted > 0 &&
        note(
          `${count(evicted, "client")} disconnected to free memory. Look for slow readers, or give the proxies more memory.`,
        ),
    )
  );
}

/** The part of the Load view that is measured at the proxies. */
export function proxyLoad() {
  return [
    h("h2", {}, "At the proxies ", h("small", {}, "all shards, including the wait for a node")),
    gaps("proxies"),
    h(
      "div.charts",
      {},
      CHARTS.map((one) => chart(state.shown.samples.points, one)),
    ),
    h("div.halves", {}, errors(), byProxy()),
  ];
}
