// container.js ENDPOINT ACCOUNT KEY NAME: creates an Azurite container. ENDPOINT must end with the
// account name.
const { createHmac } = require("node:crypto");

const [endpoint, account, key, name] = process.argv.slice(2);
const headers = { "x-ms-date": new Date().toUTCString(), "x-ms-version": "2023-11-03" };
const signed = [
  "PUT",
  ...Array(11).fill(""), // the standard headers
  ...Object.entries(headers).map((header) => header.join(":")),
  `/${account}/${account}/${name}`,
  "restype:container",
];
const signature = createHmac("sha256", Buffer.from(key, "base64")).update(signed.join("\n")).digest("base64");
headers.authorization = `SharedKey ${account}:${signature}`;
fetch(`${endpoint}/${name}?restype=container`, { method: "PUT", headers }).then(async (answer) => {
  if (!answer.ok) throw new Error(await answer.text());
});
