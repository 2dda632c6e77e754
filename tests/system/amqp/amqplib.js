// Services with amqplib: `node amqplib.js URL... [CA_FILE]`. Publishers use the first URL, and
// consumers use the other ones.
const assert = require("node:assert/strict");
const { randomBytes } = require("node:crypto");
const { EventEmitter, on, once } = require("node:events");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const amqp = require("amqplib");

const URLS = process.argv.slice(2).filter((argument) => argument.includes("://"));
const CA_FILE = process.argv.slice(2).find((argument) => !argument.includes("://"));
// Part of each name, so that the program can run again on the same servers.
const RUN = randomBytes(4).toString("hex");
const SITUATION_MS_MAX = 40_000;
const RETRY_DELAY_MS = 300;
const REPLY_TO = "amq.rabbitmq.reply-to";

// Starts a consumer. Returns a function that waits for its next message.
async function consume(channel, queue, options) {
  const emitter = new EventEmitter();
  const messages = on(emitter, "message");
  await channel.consume(queue, (message) => emitter.emit("message", message), options);
  return async () => {
    const [message] = (await messages.next()).value;
    assert.ok(message, `the server has cancelled the consumer of ${queue}`);
    return message;
  };
}

async function confirmedMessagesAreRoutedByTopic(publisher, ...consumers) {
  const exchange = `orders-${RUN}`;
  await publisher.assertExchange(exchange, "topic");
  const subscribe = async (channel, pattern) => {
    const { queue } = await channel.assertQueue("", { exclusive: true });
    await channel.bindQueue(queue, exchange, pattern);
    return consume(channel, queue, { noAck: true });
  };
  const nextOfAll = await subscribe(consumers[0], "order.#");
  const nextPaid = await subscribe(consumers[1], "*.paid");

  const headers = { text: "tea", number: 7, ratio: 0.5, yes: true, list: [1, "a"], map: { a: 1 } };
  const properties = { contentType: "text/plain", timestamp: 1_700_000_000, headers };
  const keyOf = (number) => (number % 4 === 0 ? "order.paid" : "order.created");
  const numbers = [...Array(200).keys()];
  const confirmed = [];
  for (const number of numbers) {
    const options = { ...properties, persistent: true, messageId: `order-${number}` };
    const onConfirm = (error) => confirmed.push(error ?? number);
    publisher.publish(exchange, keyOf(number), Buffer.from(`${number}`), options, onConfirm);
  }
  await publisher.waitForConfirms();
  assert.deepEqual(confirmed.toSorted((a, b) => a - b), numbers, "each message has one confirm");

  for (const number of numbers) {
    for (const next of keyOf(number) === "order.paid" ? [nextOfAll, nextPaid] : [nextOfAll]) {
      const message = await next();
      const { contentType, timestamp, headers, messageId } = message.properties;
      assert.equal(message.content.toString(), `${number}`);
      assert.equal(message.fields.routingKey, keyOf(number));
      assert.equal(messageId, `order-${number}`);
      assert.deepEqual({ contentType, timestamp, headers }, properties);
    }
  }

  // This body needs several frames.
  const large = randomBytes(1 << 20);
  publisher.publish(exchange, "order.scanned", large);
  assert.ok((await nextOfAll()).content.equals(large), "the large body has changed");

  const returned = once(publisher, "return");
  publisher.publish(exchange, "invoice.sent", Buffer.from("lost"), { mandatory: true });
  const [{ fields, content }] = await returned;
  assert.deepEqual([fields.replyCode, content.toString()], [312, "lost"]);
  await publisher.waitForConfirms();
  await publisher.deleteExchange(exchange);
}

async function prefetchLimitsUnacknowledgedMessages(publisher, consumer) {
  const queue = `jobs-${RUN}`;
  await publisher.assertQueue(queue);
  for (let number = 0; number < 9; number++) {
    publisher.sendToQueue(queue, Buffer.from(`${number}`), { persistent: true });
  }
  await publisher.waitForConfirms();
  await consumer.prefetch(3);
  const next = await consume(consumer, queue);
  for (const first of [0, 3, 6]) {
    const messages = [await next(), await next(), await next()];
    const numbers = messages.map((message) => Number(message.content));
    assert.deepEqual(numbers, [first, first + 1, first + 2]);
    // A server that ignores the limit delivers more messages in this time.
    await sleep(200);
    const { messageCount, consumerCount } = await publisher.checkQueue(queue);
    assert.equal(messageCount, 6 - first, `${messageCount} messages are ready, not ${6 - first}`);
    assert.equal(consumerCount, 1);
    consumer.ack(messages[2], true);
  }
  await consumer.close();
  assert.equal((await publisher.deleteQueue(queue)).messageCount, 0, "all are acknowledged");
}

// A rejected message waits in a queue without consumers. When it expires there, it returns.
async function rejectedMessagesReturnAfterADelay(publisher, consumer) {
  const [work, waiting, retries] = ["work", "waiting", "retries"].map((name) => `${name}-${RUN}`);
  await publisher.assertExchange(retries, "fanout");
  await publisher.assertQueue(work, { deadLetterExchange: retries });
  await publisher.assertQueue(waiting, {
    messageTtl: RETRY_DELAY_MS,
    deadLetterExchange: "",
    deadLetterRoutingKey: work,
  });
  await publisher.bindQueue(waiting, retries, "");
  const next = await consume(consumer, work);
  publisher.sendToQueue(work, Buffer.from("mail"), { persistent: true });

  let message = await next();
  consumer.nack(message, false, true);
  message = await next();
  assert.equal(message.fields.redelivered, true, "a requeued message is marked as redelivered");

  for (const count of [1, 2, 3]) {
    const rejectedAt = performance.now();
    consumer.nack(message, false, false);
    message = await next();
    const delayMs = performance.now() - rejectedAt;
    // Servers round their times to milliseconds.
    assert.ok(delayMs > RETRY_DELAY_MS - 5, `the message has returned after ${delayMs} ms`);
    assert.equal(message.content.toString(), "mail");
    const { headers } = message.properties;
    assert.equal(headers["x-first-death-reason"], "rejected");
    assert.deepEqual(
      headers["x-death"].map((death) => [death.queue, death.reason, death.count]),
      [[waiting, "expired", count], [work, "rejected", count]],
    );
  }
  consumer.ack(message);
  await consumer.close();
  for (const queue of [work, waiting]) {
    assert.equal((await publisher.deleteQueue(queue)).messageCount, 0, `${queue} is empty`);
  }
  await publisher.deleteExchange(retries);
}

async function eachCallerGetsItsDirectReplies(first, server, second) {
  const queue = `capitals-${RUN}`;
  await server.assertQueue(queue);
  await server.consume(queue, (request) => {
    // The deletion of the queue cancels the consumer.
    if (request === null) return;
    const { replyTo, correlationId } = request.properties;
    const response = Buffer.from(request.content.toString().toUpperCase());
    server.sendToQueue(replyTo, response, { correlationId });
    server.ack(request);
  });
  const call = async (channel, name) => {
    const next = await consume(channel, REPLY_TO, { noAck: true });
    for (let number = 0; number < 10; number++) {
      const correlationId = `${name}-${number}`;
      channel.sendToQueue(queue, Buffer.from(name), { replyTo: REPLY_TO, correlationId });
      const response = await next();
      assert.equal(response.properties.correlationId, correlationId);
      assert.equal(response.content.toString(), name.toUpperCase());
    }
  };
  await Promise.all([call(first, "first"), call(second, "second")]);
  await server.deleteQueue(queue);
}

function fail(situation, error) {
  console.error(`${situation.name} failed:`, error);
  process.exit(1);
}

// Gives a situation three confirm channels, each with a connection of its own.
async function run(situation) {
  const timer = setTimeout(fail, SITUATION_MS_MAX, situation, "it does not end");
  const options = CA_FILE ? { ca: [readFileSync(CA_FILE)] } : {};
  const connect = (node) => amqp.connect(URLS[node % URLS.length], { ...options, noDelay: true });
  const connections = await Promise.all([0, 1, 2].map(connect));
  const channels = await Promise.all(connections.map((opened) => opened.createConfirmChannel()));
  for (const emitter of [...connections, ...channels]) {
    emitter.on("error", (error) => fail(situation, error));
  }
  await situation(...channels);
  await Promise.all(connections.map((connection) => connection.close()));
  clearTimeout(timer);
  console.log(`passed: ${situation.name}`);
}

async function main() {
  for (const situation of [
    confirmedMessagesAreRoutedByTopic,
    prefetchLimitsUnacknowledgedMessages,
    rejectedMessagesReturnAfterADelay,
    eachCallerGetsItsDirectReplies,
  ]) {
    await run(situation).catch((error) => fail(situation, error));
  }
}

main();
