// Follows the code of docs/clients.md. Counts at both keys until the input closes, then prints how often.
plain.disconnect();
let isOver = false;
process.stdin.on("end", () => (isOver = true)).resume();

/** @param {Redis.Cluster} store @param {string} key */
async function count(store, key) {
  let sent = 0;
  const write = async () => {
    while (!isOver) await send(store, "REQUEST.RUN", key, "ID", `${key}-${sent++}`, "DO", "INCR", key);
  };
  await Promise.all([write(), write(), write(), write()]);
  store.disconnect();
  return sent;
}

const counts = await Promise.all([count(new Redis.Cluster([nodes[0]]), process.argv[1]), count(cluster, process.argv[2])]);
console.log(counts.join("\n"));
