// Transactions from ioredis with default settings. Usage: node transactions.js PORT
const assert = require("node:assert/strict");
const Redis = require("ioredis");

async function main() {
  const address = { host: "127.0.0.1", port: Number(process.argv[2]) };
  const [single, cluster] = [new Redis(address), new Redis.Cluster([address])];
  for (const client of [single, cluster]) {
    await client.set("stock", 10);
    assert.deepEqual(await client.multi().decrby("stock", 3).get("stock").exec(), [[null, 7], [null, "7"]]);
  }

  await assert.rejects(single.multi().decrby("stock", 3).set("elsewhere", 1).exec(), /EXECABORT/);
  assert.deepEqual(await single.mget("stock", "elsewhere"), ["7", null]);

  await single.watch("stock");
  await cluster.set("stock", 7);
  assert.equal(await single.multi().incr("stock").exec(), null);
  await single.watch("stock");
  assert.deepEqual(await single.multi().incr("stock").exec(), [[null, 8]]);

  single.disconnect();
  cluster.disconnect();
  console.log("passed");
}

main();
