// A producer without duplicates, and a member of a consumer group. See ../README.md.
const { randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const path = require("node:path");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const [servers, task, group, name, seconds] = process.argv.slice(2);
const options = {
  includeDirs: [path.join(__dirname, "../..")],
  keepCase: true,
  defaults: true,
  longs: String,
};
const { v1 } = grpc.loadPackageDefinition(
  loader.loadSync("quipu/v1/transaction.proto", options),
).quipu;
// With these pings, the client leaves a frozen node after 5 seconds.
const pings = { "grpc.keepalive_time_ms": 3000, "grpc.keepalive_timeout_ms": 2000 };
const connect = (Service) =>
  servers.split(",").map((address) => new Service(address, credentials(), pings));

function credentials() {
  const { QUIPU_CA, QUIPU_TOKEN } = process.env;
  if (!QUIPU_CA) return grpc.credentials.createInsecure();
  const login = new grpc.Metadata();
  login.set("authorization", `Bearer ${readFileSync(QUIPU_TOKEN, "utf8").trim()}`);
  return grpc.credentials.combineChannelCredentials(
    grpc.credentials.createSsl(readFileSync(QUIPU_CA)),
    grpc.credentials.createFromMetadataGenerator((_, done) => done(null, login)),
  );
}

// Tries the nodes in turn until the call succeeds.
async function repeat(nodes, call) {
  for (; ; nodes.push(nodes.shift())) {
    // Connecting to a frozen node would never end.
    const failure = await new Promise((done) => nodes[0].waitForReady(Date.now() + 3000, done));
    if (failure) {
      console.error(`cannot connect to ${nodes[0].getChannel().getTarget()}`);
      continue;
    }
    try {
      return await call(nodes[0]);
    } catch (error) {
      const { UNAVAILABLE, RESOURCE_EXHAUSTED, DEADLINE_EXCEEDED } = grpc.status;
      if (![UNAVAILABLE, RESOURCE_EXHAUSTED, DEADLINE_EXCEEDED].includes(error.code)) throw error;
      console.error(`trying again: ${error.details}`);
      await sleep(200);
    }
  }
}

async function produce(nodes) {
  const writer = randomUUID();
  let number = 0;
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [key, value] = line.split(/:(.*)/, 2).map((text) => Buffer.from(text));
    const request = {
      records: [{ topic: "orders", batch: { records: [{ key, value }] } }],
      writer,
      number: number++,
    };
    await repeat(nodes, (node) =>
      promisify(node.Write).call(node, request, { deadline: Date.now() + 15_000 }),
    );
  }
}

async function consume(log, join, stop) {
  const stream = log.Consume();
  stream.write({ join });
  for await (const { joined, data } of stream) {
    join.member_id = joined?.member_id ?? join.member_id;
    if (stop.aborted) {
      stream.write({ leave: {} });
    } else if (data) {
      for (const record of data.records) {
        if (seconds > 0) await sleep(seconds * 1000); // The work.
        console.log(`${name} ${data.partition} ${record.offset} ${record.value}`);
      }
      const { assignment_id, next_offset } = data;
      stream.write({ commit: { offsets: [{ assignment_id, next_offset }] } });
    }
  }
}

if (task === "produce") {
  produce(connect(v1.TransactionService));
} else {
  const [nodes, join, stop] = [
    connect(v1.LogService),
    { group, client_id: name },
    new AbortController(),
  ];
  process.on("SIGTERM", () => stop.abort());
  repeat(nodes, (log) => consume(log, join, stop.signal));
}
