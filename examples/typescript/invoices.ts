// Sends orders from memory to a cluster, and prints an invoice for each, even if the leader dies meanwhile. With the
// argument "call", it passes JSON values to a deployed function instead, and prints the outcome for each.
//
//   npm ci && npm run build
//   node dist/invoices.js head1:7400,head2:7400 3
//   node dist/invoices.js head1:7400,head2:7400 call embed '"a text"' '"another"'

import { createHash, randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { type Client, Code, ConnectError, createClient } from "@connectrpc/connect";
import { Http2SessionManager, createGrpcTransport } from "@connectrpc/connect-node";
import { Format } from "./gen/millrace/v1/job_pb.js";
import { JobService, ValueEncoding } from "./gen/millrace/v1/job_service_pb.js";

type Order = { id: number; cents: number; placed: Date };
type Invoice = { id: number; gross: number; due: Date };

const query = "SELECT id, cents * 120 // 100 AS gross, placed + INTERVAL 48 HOUR AS due FROM input";
const maxInlineBytes = 512 << 10; // a whole request is limited to 1 MiB
const chunkBytes = 256 << 10;

const servers = process.argv[2].split(","); // the first one is the presumed leader
const signal = AbortSignal.timeout(10 * 60_000);

/** Calls a deployed function with up to 1,000 JSON values, and prints each item's values or its own failure. */
async function callFunction(name: string, items: string[]): Promise<void> {
  const request = { function: name, items: items.map((item) => Buffer.from(item)), encoding: ValueEncoding.JSON };
  for (const outcome of (await onLeader((jobs) => jobs.call(request, { signal }))).outcomes) {
    if (outcome.failure) {
      console.log(`failed: ${outcome.failure.message}`);
    }
    outcome.values.forEach((value) => console.log(Buffer.from(value).toString()));
  }
}

/** Starts a job over the records, and returns its ID. */
async function submit(records: string[]): Promise<string> {
  const spec = { stages: [{ processor: { case: "sql" as const, value: query } }], sink: { format: Format.JSON } };
  // Every attempt sends the same request ID, so a repeated call cannot create a second job.
  const requestId = randomUUID();

  const data = Buffer.from(records.join("\n"));
  if (data.length <= maxInlineBytes) {
    const request = { spec: { ...spec, source: { records } }, requestId };
    return (await onLeader((jobs) => jobs.submitJob(request, { signal }))).job!.id;
  }

  const upload = { name: "orders.jsonl", sizeBytes: BigInt(data.length), sha256: createHash("sha256").update(data).digest() };
  const { id } = (await onLeader((jobs) => jobs.submitJob({ spec, uploads: [upload], requestId }, { signal }))).job!;
  async function* chunks() {
    for (let start = 0; start < data.length; start += chunkBytes) {
      yield { id, data: data.subarray(start, start + chunkBytes) };
    }
  }
  await onLeader((jobs) => jobs.uploadFile(chunks(), { signal }));
  await onLeader((jobs) => jobs.startJob({ id }, { signal }));
  return id;
}

/** Waits for a job, and returns its result. A chunk may end anywhere, even within a character. */
async function readResult(id: string): Promise<string> {
  const chunks: Uint8Array[] = [];
  let resumeToken: Uint8Array | undefined;
  await onLeader(async (jobs) => {
    for await (const chunk of jobs.readResult({ id, resumeToken }, { signal })) {
      chunks.push(chunk.data);
      resumeToken = chunk.resumeToken;
    }
  });
  return Buffer.concat(chunks).toString();
}

/** Repeats a call at each coordinator in turn, until the leader answers or the signal aborts. */
async function onLeader<T>(call: (jobs: Client<typeof JobService>) => Promise<T>): Promise<T> {
  for (;;) {
    // A new connection lets a load balancer choose again, and the pings detect a frozen leader.
    const baseUrl = `http://${servers[0]}`;
    const sessionManager = new Http2SessionManager(baseUrl, {
      pingIntervalMs: 10_000,
      pingTimeoutMs: 5_000,
      idleConnectionTimeoutMs: 5_000,
    });
    let isAnswered = true;
    try {
      return await call(createClient(JobService, createGrpcTransport({ baseUrl, sessionManager })));
    } catch (error) {
      isAnswered = error instanceof ConnectError && error.details.length > 0;
      if (signal.aborted || !(error instanceof ConnectError) || !isRetryable(error)) {
        throw error;
      }
      console.error(`retrying after ${error.message}`);
    } finally {
      // An upload that is answered early leaves its stream open, which would keep the program from exiting. A broken
      // connection closes by itself, and aborting it would leave its error unhandled.
      if (isAnswered) {
        sessionManager.abort();
      }
    }
    servers.push(servers.shift()!);
    await sleep(500);
  }
}

/** An error without Millrace's ErrorInfo comes from the connection, whatever its status is. */
function isRetryable(error: ConnectError): boolean {
  // Searching the encoded detail for the domain saves generating code for Google's error_details.proto.
  const isFromCoordinator = error.details.some(
    (detail) => "type" in detail && detail.type === "google.rpc.ErrorInfo" && Buffer.from(detail.value).includes("millrace"),
  );
  const isBusy = error.details.some((detail) => "type" in detail && detail.type === "google.rpc.RetryInfo");
  return error.code === Code.Unavailable || isBusy || !isFromCoordinator;
}

async function printInvoices(count: number): Promise<void> {
  const orders: Order[] = [];
  for (let id = 1; id <= count; id++) {
    orders.push({ id, cents: 100 * id, placed: new Date(Date.parse("2026-03-01T08:00:00Z") + 1000 * id) });
  }

  const result = await readResult(await submit(orders.map((order) => JSON.stringify(order))));
  for (const line of result.split("\n").filter(Boolean)) {
    const invoice: Invoice = JSON.parse(line, (name, value) => (name === "due" ? new Date(value) : value));
    console.log(`${invoice.id} ${invoice.gross} ${invoice.due.getTime()}`);
  }
}

const [mode, name, ...items] = process.argv.slice(3);
await (mode === "call" ? callFunction(name, items) : printInvoices(Number(mode)));
