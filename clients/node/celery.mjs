// Sends a Celery task to a cluster and reads its result. Copy this file into your program.
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { dirname, resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { inflateSync } from "node:zlib";

import amqp from "amqplib";
import Redis from "ioredis";

/** Read the file `cluster.json` that `clusterkit producer export` has written. */
export function load(path) {
  const cluster = JSON.parse(readFileSync(path, "utf8"));
  const read = (name) => (name ? readFileSync(resolve(dirname(path), name)) : undefined);
  return { ...cluster, ca: read(cluster.ca_file), storeCa: read(cluster.store_ca_file ?? cluster.ca_file) };
}

/**
 * Send a task, and return its id once RabbitMQ has confirmed it. `timeout` is in milliseconds.
 * After a timeout or a lost connection, the task may still run. A busy program should keep its connection.
 */
export async function send(cluster, task, args = [], kwargs = {}, { queue, timeout = 15_000 } = {}) {
  const id = randomUUID();
  const key = queue ?? cluster.tasks[task] ?? cluster.default_queue;
  // Celery's message protocol 2. With the send time, workers recognize a redelivery of a finished task.
  const body = Buffer.from(JSON.stringify([args, kwargs, {}]));
  const headers = { lang: "js", task, id, root_id: id, ignore_result: false, "clusterkit-sent": Date.now() / 1000 };
  const properties = { headers, correlationId: id, contentType: "application/json", contentEncoding: "utf-8" };
  if (cluster.priority_order === "redis") {
    // In Redis's order, a task without a priority is the most urgent.
    headers["clusterkit-priority"] = 0;
    properties.priority = 9;
  }

  // The signal closes the socket: during a memory or disk alarm, RabbitMQ answers nothing.
  const connection = await connect(cluster, AbortSignal.timeout(timeout));
  try {
    await new Promise((confirmed, failed) => {
      connection.on("error", failed);
      connection.createConfirmChannel().then((channel) => {
        channel.on("error", failed);
        // RabbitMQ also confirms a message that no queue receives. With `mandatory`, it returns it first.
        channel.on("return", () => failed(new Error(`the cluster has no queue ${key}`)));
        // Declare nothing: the queues exist, and a producer may only publish to this exchange.
        channel.publish("celery", key, body, { ...properties, persistent: true, mandatory: true }, (error) =>
          // Deferred, so that an error event with the reason comes first.
          error ? setImmediate(failed, error) : confirmed(),
        );
      }).catch(failed);
    });
  } finally {
    connection.close().catch(() => {}); // it may be closed already
  }
  return id;
}

async function connect(cluster, signal) {
  const pem = cluster.client_certificate || undefined;
  const tls = cluster.ca ? { ca: [cluster.ca], servername: cluster.broker_name || undefined, cert: pem, key: pem } : {};
  let failure;
  for (const url of cluster.broker_url.split(";")) {
    try {
      return await amqp.connect(url, { ...tls, signal, timeout: 5_000 });
    } catch (error) {
      failure = error;
    }
  }
  throw failure;
}

/** Return the result of the task `id`. Throw if the task fails, is revoked, or takes over `timeout` ms. */
export async function wait(cluster, id, { timeout = 60_000 } = {}) {
  const store = resultStore(cluster);
  const deadline = Date.now() + timeout;
  let problem = "";
  store.on("error", (error) => (problem = `; result store: ${error.message}`)); // the client reconnects
  try {
    while (Date.now() < deadline) {
      const stored = await store.getBuffer(`celery-task-meta-${id}`).catch((error) => {
        if (/^(NOPERM|WRONGPASS)/.test(error.message)) throw error;
        return null; // a restart or a failover
      });
      const { status, result } = stored ? decode(stored) : {};
      if (status === "SUCCESS") return result;
      // Other states, such as STARTED and RETRY, are not final.
      if (status === "FAILURE" || status === "REVOKED") {
        throw new Error(`task ${id}: ${status}: ${result.exc_type}: ${result.exc_message}`);
      }
      await sleep(100);
    }
    throw new Error(`task ${id} has no result after ${timeout} ms${problem}`);
  } finally {
    store.disconnect();
  }
}

function decode(stored) {
  const marker = "\0celery-compressed\0application/x-gzip\0"; // with the app's setting `result_compression`
  return JSON.parse(stored.indexOf(marker) === 0 ? inflateSync(stored.subarray(marker.length)) : stored);
}

function resultStore(cluster) {
  const urls = cluster.result_url.split(";").map((url) => new URL(url));
  const addresses = urls.map((url) => ({ host: url.hostname, port: Number(url.port) }));
  const [username, password] = [urls[0].username, urls[0].password].map(decodeURIComponent);
  const tls = cluster.storeCa ? { ca: [cluster.storeCa] } : urls[0].protocol === "rediss:" && {};
  // A producer may not use INFO, CLIENT SETINFO or SENTINEL SENTINELS.
  const options = { username, password, tls, enableReadyCheck: false, disableClientInfo: true, commandTimeout: 5_000 };
  options.db = Number(urls[0].pathname.slice(1));
  if (!cluster.result_master) return new Redis({ ...options, ...addresses[0] });
  return new Redis({
    ...options,
    name: cluster.result_master,
    sentinels: addresses,
    sentinelUsername: username,
    sentinelPassword: password,
    sentinelTLS: tls,
    enableTLSForSentinelMode: Boolean(tls),
    updateSentinels: false,
  });
}
