/** Three nodes and two gateways, which a test kills at chosen requests. */
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { Statehouse } from "../src/index.js";
import { PYTHON, startCommand } from "./processes.js";

/** For each line of input, waits for the exit of the process that it names, and heals. */
const CLUSTER = `
import json, sys
from statehouse.testing import LocalCluster

with LocalCluster() as cluster:
    for line in sys.stdin:
        for node in cluster.nodes:
            if node.pid() == int(line):
                assert node.wait_for_exit(60)
        leader = None
        while leader is None:
            cluster.start()
            reports = cluster.reports()
            leader = cluster.leader(reports)
        pid, term = cluster.node(leader).pid(), reports[leader - 1].status.term
        print(json.dumps({"url": cluster.endpoints, "pid": pid, "term": term}), flush=True)
`;

/** The clients' names for the gateways, which get a new port at each start. */
const URLS = ["http://gateway-0.test", "http://gateway-1.test"];

/**
 * A SIGKILL at the `nth` request of a call, or for a gateway at its `nth` successful response.
 *
 * The gateway's response is lost, so the client repeats a write that has committed. Concurrent
 * requests are interrupted wherever they happen to be.
 */
export interface Kill {
  victim: "gateway" | "leader";
  call: string;
  /** Counts only the requests whose body matches. */
  body?: RegExp;
  nth: number;
}

function listenTo(child: ReturnType<typeof startCommand>) {
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const receive = async () => {
    const line = await lines.next();
    if (line.done) throw new Error("a process of the deployment exited; see its error above");
    return JSON.parse(line.value);
  };
  return { child, receive, exited: once(child, "exit") };
}

export class Deployment {
  readonly kills = { gateway: 0, leader: 0 };
  /** The cluster's addresses and its leader, as of the last `heal`. */
  cluster = { url: "", pid: 0, term: 0 };
  readonly #token = crypto.randomUUID();
  readonly #controller = listenTo(
    spawn(PYTHON, ["-P", "-c", CLUSTER], { stdio: ["pipe", "pipe", "inherit"] }),
  );
  readonly #gateways: (ReturnType<typeof listenTo> & { url?: string })[] = [];
  #killedPid = 0;
  #planned: Kill | undefined;

  /** Return a client with default settings, which tries this gateway first. */
  connect(first: number): Statehouse {
    const urls = first === 0 ? URLS : URLS.toReversed();
    return new Statehouse(urls, { token: this.#token, fetch: this.#fetch });
  }

  /** Set the next kill. */
  plan(kill: Kill | undefined): void {
    this.#planned = kill && { ...kill };
  }

  /** Start all processes that are not running, and wait until they serve. */
  async heal(): Promise<void> {
    this.#controller.child.stdin.write(`${this.#killedPid}\n`);
    this.#killedPid = 0;
    this.cluster = await this.#controller.receive();
    await Promise.all(URLS.map((_, index) => this.#healGateway(index)));
  }

  async stop(): Promise<void> {
    for (const { child } of this.#gateways) child.kill("SIGKILL");
    this.#controller.child.stdin.end();
    await Promise.all([this.#controller, ...this.#gateways].map(({ exited }) => exited));
  }

  async #healGateway(index: number): Promise<void> {
    if (this.#gateways[index]?.child.killed === false) return;
    const command = ["--url", this.cluster.url, "-o", "json"];
    const serve = ["serve", "--listen", "127.0.0.1:0", "--exit-with-parent"];
    const gateway = listenTo(startCommand([...command, ...serve], this.#token));
    this.#gateways[index] = gateway;
    Object.assign(gateway, await gateway.receive());
  }

  readonly #fetch = async (url: string, init: RequestInit): Promise<Response> => {
    const { origin, pathname } = new URL(url);
    const gateway = this.#gateways[URLS.indexOf(origin)]!;
    const sent = fetch(gateway.url + pathname, init);
    if (this.#isDue("leader", pathname, init)) {
      this.#killedPid = this.cluster.pid;
      process.kill(this.cluster.pid, "SIGKILL");
    }
    const response = await sent;
    if (!(response.ok && this.#isDue("gateway", pathname, init))) return response;
    gateway.child.kill("SIGKILL");
    await response.body?.cancel();
    throw new TypeError("fetch failed", { cause: new Error("other side closed") });
  };

  #isDue(victim: Kill["victim"], path: string, { body }: RequestInit): boolean {
    const kill = this.#planned;
    if (kill?.victim !== victim || path !== `/v1/default/${kill.call}`) return false;
    if (kill.body?.test(String(body)) === false || --kill.nth !== 0) return false;
    this.kills[victim]++;
    return true;
  }
}
