import { describe, expect, onTestFinished, test } from "vitest";
import { NotFoundError, PermissionDeniedError, Statehouse } from "../src/index.js";
import { VERBATIM } from "../src/results.js";
import { connect, type Fault, gateway, startGateway, withFaults } from "./helpers.js";

describe("history", () => {
  test("results have camelCase names, but values keep theirs", async () => {
    const client = connect();
    const value = { snake_case: { committed_at: "x", value_base64: "AA==" } };
    const first = await client.put("a", "k", value, { runId: "r", extra: { my_name: "x" } });
    const second = await client.put("a", "k", Uint8Array.of(1));
    expect(await client.replay("a").toArray()).toMatchObject([
      {
        commitTs: first.commitTs,
        committedAt: first.committedAt,
        metadata: { runId: "r", extra: { my_name: "x" } },
        operations: [{ key: "k", value }],
      },
      { operations: [{ value: Uint8Array.of(1) }] },
    ]);
    expect(await client.replay("a", { limit: 1 }).toArray()).toHaveLength(1);
    const diff = await client.diff("a", { a: first.commitTs });
    expect(diff.keys).toMatchObject([{ before: { value }, after: { commitTs: second.commitTs } }]);
  });

  test("every free-form field of a result is left as it is", async () => {
    const document: any = await (await fetch(`${gateway.url}/v1/openapi.json`)).json();
    const seen = new Set<string>();
    const renamed: string[] = [];
    const visit = (schema: any, path: string): void => {
      if (schema.$ref) {
        const name = schema.$ref.split("/").at(-1);
        if (!seen.has(name) && seen.add(name)) visit(document.components.schemas[name], name);
      } else if (schema.properties) {
        for (const [name, field] of Object.entries(schema.properties)) {
          if (!VERBATIM.includes(name as never)) visit(field, `${path}.${name}`);
        }
      } else if (schema.anyOf || schema.type === "array") {
        for (const part of schema.anyOf ?? schema.prefixItems ?? [schema.items ?? {}]) {
          visit(part, path);
        }
      } else if (!schema.enum && (!schema.type || schema.type === "object")) renamed.push(path);
    };
    const results = "Event Diff Explanation Impact Conversation ForkPoint Merge ErasureStatus";
    for (const name of results.split(" ")) visit({ $ref: name }, name);
    expect(renamed).toEqual([]);
  });

  test("the time of a commit is a point that includes it", async () => {
    const client = connect();
    const { committedAt } = await client.put("a", "k", 1);
    expect(await client.get("a", "k", { at: committedAt })).toBe(1);
    const range = { start: committedAt, end: committedAt };
    expect(await client.replay("a", range).toArray()).toHaveLength(1);
  });

  test("reads of transactions and receipts lead to explain and impact", async () => {
    const client = connect();
    const cause = await client.put("policy", "limit", 1000, { actor: "mallory" });
    await client.transact(async (tx) => tx.put("ben", "refund", await tx.get("policy", "limit")));
    const { receipt } = await client.getState("policy", "limit");
    await client.put("carol", "refund", 450, { reads: [receipt] });

    const { commits } = await client.explain("ben", "refund");
    expect(commits[1]).toMatchObject({ commitTs: cause.commitTs, metadata: { actor: "mallory" } });
    // Make the gateway's pages as small as they can be.
    const paged = connect({
      namespace: client.namespace,
      fetch: (url, init) => {
        const body = JSON.stringify({ ...JSON.parse(init.body as string), limit: 1 });
        return fetch(url, { ...init, body });
      },
    });
    const { readers } = await paged.impact("policy", "limit");
    expect(readers.map(({ agentId }) => agentId)).toEqual(["ben", "carol"]);
    expect(await paged.replay("").toArray()).toEqual(await client.replay("").toArray());
  });

  test("fork, merge and erase", async () => {
    const lost: Fault = async (send) => (await send()) && Promise.reject(new Error("lost"));
    const client = connect();
    const { commitTs } = await client.put("a", "k", "secret");
    const unlucky = connect({ namespace: client.namespace, fetch: withFaults(lost) });
    expect(await unlucky.fork("a", "b", { at: commitTs })).toMatchObject({ parentId: "a" });
    await client.put("a", "k", "ours");
    await client.put("b", "k", "theirs");
    await expect(client.merge("b", "a")).rejects.toMatchObject({
      reason: "MergeConflict",
      written: "no",
      details: { keys: ["k"] },
    });
    const merge = await client.merge("b", "a", { strategy: "source" });
    expect(merge.written).toMatchObject([{ key: "k", value: "theirs" }]);

    expect(await client.erase("a", { key: "k", dryRun: true })).toMatchObject({ versionCount: 3 });
    await client.erase("a", { key: "k", reason: "request" });
    const record = await client.getState("a", "k", { at: commitTs });
    expect(record).toMatchObject({ erased: true, value: undefined });
    await expect(client.fork("missing", "c")).rejects.toThrow(NotFoundError);
  });
});

describe("watch", () => {
  /** Passes on a stream up to the end of the nth occurrence of a text, and then breaks it. */
  const cutAfter = (text: string, occurrences: number): Fault => {
    return async (send) => {
      const response = await send();
      let received = "";
      for await (const chunk of response.body!.pipeThrough(new TextDecoderStream())) {
        received += chunk;
        if (received.split(text).length > occurrences) break;
      }
      return new Response(received.split(text).slice(0, occurrences).join(text) + text, response);
    };
  };

  test("resumes without gaps or repeats wherever the stream breaks", async () => {
    const writer = connect();
    for (const value of [1, 2, 3, 4, 5]) await writer.put("a", "k", value);
    const unavailable = '{"reason":"NoLeader","detail":"","written":"no"}';
    const fetch = withFaults(
      cutAfter("data: ", 2),
      cutAfter("}\n", 2),
      async () => {
        const headers = { "content-type": "text/event-stream" };
        return new Response(`event: error\ndata: ${unavailable}\n\n`, { headers });
      },
      cutAfter("}\n\n", 1),
    );
    const values = [];
    const client = connect({ namespace: writer.namespace, fetch });
    for await (const { operations } of client.watch("a", { after: 0 })) {
      if (values.push(operations[0]?.value) === 5) break;
    }
    expect(values).toEqual([1, 2, 3, 4, 5]);
  });

  test("one that starts now misses nothing if it breaks before its first commit", async () => {
    const writer = connect();
    await writer.put("a", "k", "before");
    const fetch = withFaults(async (send) => {
      const response = await cutAfter("\n\n", 1)(send);
      await writer.put("a", "k", "after");
      return response;
    });
    const events = connect({ namespace: writer.namespace, fetch }).watch("a");
    expect((await events.next()).value?.operations).toMatchObject([{ value: "after" }]);
    await events.return();
  });

  test("delivers this client's next commit, also after an outage", async () => {
    const outage = () => Promise.reject(new Error("the connection was reset"));
    const client = connect({ fetch: withFaults(outage, outage) });
    await connect({ namespace: client.namespace }).put("a", "k", "before");
    const events = client.watch("a");
    await client.put("a", "k", "after");
    expect((await events.next()).value?.operations).toMatchObject([{ value: "after" }]);
    await events.return();
  });

  test("once awaited, delivers every client's next commit", async () => {
    const writer = connect();
    const events = await connect({ namespace: writer.namespace }).watch("a");
    await writer.put("a", "k", "after");
    expect((await events.next()).value?.operations).toMatchObject([{ value: "after" }]);
    await events.return();
  });

  test("one that a gateway has no room for fails, and holds back no write", async () => {
    const full = { reason: "Overloaded", detail: "too many watches", written: "no" };
    const client = connect({ fetch: withFaults(async () => Response.json(full, { status: 429 })) });
    const events = client.watch("a");
    expect((await client.put("a", "k", 1)).version).toBe(1);
    await expect(events.next()).rejects.toThrow("too many watches");
  });

  test("a write that waits for one keeps its own deadline, and close ends the wait", async () => {
    const client = connect({ fetch: () => Promise.reject(new Error("the connection was reset")) });
    const events = client.watch("a");
    await expect(client.put("a", "k", 1, { timeoutMs: 50 })).rejects.toMatchObject({
      name: "UnavailableError",
      written: "no",
    });
    await client.close();
    await expect(events.next()).rejects.toMatchObject({ reason: "Closed" });
  });

  test("moves to another gateway when its own is killed", async () => {
    const writer = connect();
    const other = await startGateway(gateway.directory, gateway.token);
    onTestFinished(other.stop);
    const options = { namespace: writer.namespace, token: gateway.token };
    const client = new Statehouse([other.url, gateway.url], options);
    const events = client.watch("", { after: 0 });
    const first = await writer.put("a", "k", 1);
    expect((await events.next()).value?.commitTs).toBe(first.commitTs);
    other.child.kill("SIGKILL");
    const second = await client.put("a", "k", 2);
    expect((await events.next()).value?.commitTs).toBe(second.commitTs);
    await events.return();
  });

  test("ends when it is aborted, its client is closed, or it is refused", async () => {
    const client = connect();
    await client.put("a", "k", 1);
    const stop = new AbortController();
    const aborted = client.watch("a", { after: 0, signal: stop.signal });
    const closed = client.watch("a", { after: 0 });
    await Promise.all([aborted.next(), closed.next()]);
    const endings = Promise.allSettled([aborted.next(), closed.next()]);
    stop.abort("enough");
    await client.close();
    expect(await endings).toMatchObject([{ reason: "enough" }, { reason: { reason: "Closed" } }]);
    const refused = connect({ token: "wrong" }).watch("a");
    await expect(refused.next()).rejects.toThrow(PermissionDeniedError);
  });
});
