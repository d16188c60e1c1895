// Shares rooms among three Socket.IO servers, each with one client, until stdin is closed. See ../README.md for arguments and output.
"use strict";

const { once } = require("node:events");
const { createServer } = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const { createClient } = require("redis");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");
const { ANSWER_WITHIN_MS, count, expect, url } = require("./rounds");

const NAMES = ["a", "b", "c"];

const serve = async (name) => {
  const clients = [createClient({ url }), createClient({ url })];
  await Promise.all(clients.map((client) => client.on("error", () => {}).connect())); // reconnects automatically
  const http = createServer();
  const server = new Server(http, { adapter: createAdapter(...clients) });
  server.on("connection", (socket) => {
    socket.data.name = name;
    socket.join(["lobby", name]);
  });
  server.on("who", (answer) => answer(name));
  await once(http.listen(0, "127.0.0.1"), "listening");
  const client = connect(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  client.on("news", (number, answer) => answer(`${name}${number}`));
  await new Promise((resolve) => client.once("connect", resolve));
  return server;
};

(async () => {
  const servers = await Promise.all(NAMES.map(serve));
  // Each call waits for one reply per reported subscriber, so an undercount causes no error.
  await count(async (number) => {
    const [server, own] = [servers[number % NAMES.length], NAMES[number % NAMES.length]];
    const tell = async (rooms) => (await server.to(rooms).timeout(ANSWER_WITHIN_MS).emitWithAck("news", number)).sort();
    const others = NAMES.filter((name) => name !== own);
    expect((await server.in("lobby").fetchSockets()).map((socket) => socket.data.name).sort(), NAMES);
    expect(await tell("lobby"), NAMES.map((name) => `${name}${number}`));
    expect(await tell(others[0]), [`${others[0]}${number}`]);
    expect((await server.serverSideEmitWithAck("who")).sort(), others);
  });
  process.exit(0);
})();
