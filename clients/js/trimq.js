/**
 * trimq for browsers: send and subscribe over WebSocket. One file, no dependencies, any modern browser (or Node 22+).
 *
 *     import { connect } from "./trimq.js";
 *
 *     const mq = await connect("ws://127.0.0.1:9880");          // the name server's port + 4
 *     await mq.send("orders", "hello", { tag: "paid" });
 *     const orders = await mq.subscribe("orders", { group: "billing" }, async (message) => {
 *       console.log(message.text);
 *     });
 *     await orders.close();
 *     await mq.close();
 *
 * The page's origin must be in `webSocketAllowedOrigins` on the name servers and brokers. The protocol is RocketMQ's
 * remoting protocol, with one frame per WebSocket message, so a page can share a consumer group with clients in other
 * languages.
 *
 * A send is retried with the same unique id and replica group until it is acknowledged or `timeout` expires, so a
 * failover does not duplicate it. If a handler throws, its message is redelivered later, with a higher `attempt`.
 */

const Code = Object.freeze({
  PULL: 11, QUERY_OFFSET: 14, UPDATE_OFFSET: 15, MAX_OFFSET: 30, HEARTBEAT: 34, UNREGISTER: 35, SEND_BACK: 36,
  CONSUMER_LIST: 38, IDS_CHANGED: 40, ROUTE: 105, SEND: 310,
});
const ResponseCode = Object.freeze({
  OK: 0, FLUSH_DISK_TIMEOUT: 10, SLAVE_NOT_AVAILABLE: 11, FLUSH_SLAVE_TIMEOUT: 12, ILLEGAL: 13, NO_PERMISSION: 16,
  TOPIC_NOT_EXIST: 17, PULL_NOT_FOUND: 19, PULL_RETRY_NOW: 20, PULL_OFFSET_MOVED: 21, QUERY_NOT_FOUND: 22,
});
const TRANSACTION_PROPERTIES = ["TRAN_MSG", "PGROUP", "CHECK_IMMUNITY_TIME_IN_SECONDS"];
const STORED = new Set([ResponseCode.OK, ResponseCode.FLUSH_DISK_TIMEOUT, ResponseCode.SLAVE_NOT_AVAILABLE, ResponseCode.FLUSH_SLAVE_TIMEOUT]);
const OK_ONLY = new Set([ResponseCode.OK]);
const FINAL = new Set([ResponseCode.ILLEGAL, ResponseCode.NO_PERMISSION, ResponseCode.TOPIC_NOT_EXIST]);
const TEMPLATE_TOPIC = "TBW102";
const FROM_DIRECTORY = "%DIRECTORY%"; // the template for a replica group that is down, and may have missed the topic's creation
const GATEWAY_OFFSET = 4;
const VERSION = 479;
const CONNECT_MS = 3_000;
const REQUEST_MS = 5_000;
const HOLD_MS = 15_000;
const REFRESH_MS = 30_000;
const RECHECK_MS = 1_000;
const COMMIT_MS = 5_000;
const PULL_COUNT = 32;
const COMPACTED = 1 << 16; // bits of a route's topicSysFlag
const OLD_KEYS = 1 << 17;
const STRICT = 1 << 18;
const BODY_MAX_BYTES = 4 * 1024 * 1024;

const utf8 = new TextEncoder();
const text = new TextDecoder();
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** A failed operation. `code` is the broker's response code, or 0 if there was no response. */
export class TrimqError extends Error {
  constructor(message, code = 0) {
    super(message);
    this.name = "TrimqError";
    this.code = code;
  }
}

/** The connection was lost or the request timed out. The server may or may not have processed the request. */
export class ConnectionLost extends TrimqError {
  constructor(message) {
    super(message);
    this.name = "ConnectionLost";
  }
}

// --- Frames: length, serialize type (0: JSON) and header length, header, body

export function encodeFrame(command, body = new Uint8Array()) {
  const header = utf8.encode(JSON.stringify({
    code: command.code, extFields: command.ext ?? {}, flag: command.flag ?? 0, language: "OTHER",
    opaque: command.opaque ?? 0, serializeTypeCurrentRPC: "JSON", version: VERSION,
  }));
  const frame = new Uint8Array(8 + header.length + body.length);
  const view = new DataView(frame.buffer);
  view.setUint32(0, 4 + header.length + body.length);
  view.setUint32(4, header.length);
  frame.set(header, 8);
  frame.set(body, 8 + header.length);
  return frame;
}

export function decodeFrame(buffer) {
  const view = new DataView(buffer);
  const word = view.getUint32(4);
  if (view.getUint32(0) !== buffer.byteLength - 4 || word >>> 24 !== 0) throw new TrimqError("not a JSON frame");
  const header = JSON.parse(text.decode(new Uint8Array(buffer, 8, word)));
  return {
    code: header.code, flag: header.flag ?? 0, opaque: header.opaque ?? 0, ext: header.extFields ?? {},
    remark: header.remark ?? "", body: new Uint8Array(buffer, 8 + word),
  };
}

// --- Messages in the log's record format (docs/internals/protocol.md 6.1)

const NAME_END = "\x01";
const PAIR_END = "\x02";

function parseProperties(string) {
  const found = {};
  for (const pair of string.split(PAIR_END)) {
    const at = pair.indexOf(NAME_END);
    if (at > 0 && at < pair.length - 1) found[pair.slice(0, at)] = pair.slice(at + 1);
  }
  return found;
}

async function inflate(bytes) {
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"));
  return new Uint8Array(await new Response(stream).arrayBuffer());
}

/** A received message, as passed to handlers. */
export class Message {
  constructor(fields) {
    Object.assign(this, fields);
  }
  /** The body as text. */
  get text() {
    return text.decode(this.body);
  }
  /** The body as JSON. */
  get json() {
    return JSON.parse(this.text);
  }
}

export async function decodeMessages(bytes, broker = "") {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  const messages = [];
  for (let start = 0; start + 4 <= bytes.length; start += view.getUint32(start)) {
    const sysFlag = view.getInt32(start + 36);
    const wide = (start_) => start_ + ((sysFlag & 0x10) ? 20 : 8);
    let at = wide(start + 48) + 8;
    at += (sysFlag & 0x20) ? 20 : 8;
    const attempts = view.getInt32(at);
    at += 12;
    let body = bytes.subarray(at + 4, at + 4 + view.getInt32(at));
    at += 4 + body.length;
    const long = view.getUint32(start + 4) === 0xDAA320AB;
    const nameBytes = long ? view.getInt16(at) : view.getUint8(at);
    at += long ? 2 : 1;
    const topic = text.decode(bytes.subarray(at, at + nameBytes));
    at += nameBytes;
    const properties = parseProperties(text.decode(bytes.subarray(at + 2, at + 2 + view.getInt16(at))));
    delete properties.DELAY; // so that passing the properties on does not delay the new message
    Object.defineProperty(properties, "UNIQ_KEY", { enumerable: false }); // nor give it this one's id
    if (sysFlag & 1) {
      const compression = { 0x100: "lz4", 0x200: "zstd" }[sysFlag & 0x700] ?? "zlib";
      const plain = compression === "zlib" ? await inflate(body).catch(() => null) : null; // browsers have only zlib
      if (plain) {
        body = plain;
      } else {
        properties.COMPRESSION = compression;
        console.warn(`trimq: cannot decompress the ${compression} body of ${topic} ${properties.UNIQ_KEY}, so it is delivered as stored`);
      }
    }
    messages.push(new Message({
      topic: properties.RETRY_TOPIC ?? topic, body, properties, tag: properties.TAGS ?? null,
      id: properties.UNIQ_KEY ?? "", keys: (properties.KEYS ?? "").split(" ").filter(Boolean),
      broker, queue: view.getInt32(start + 12), offset: Number(view.getBigInt64(start + 20)),
      position: view.getBigInt64(start + 28), bornAt: new Date(Number(view.getBigInt64(start + 40))),
      storedAt: new Date(Number(view.getBigInt64(wide(start + 48)))), attempt: attempts + 1,
    }));
  }
  return messages;
}

// --- One connection

class Link {
  constructor(url, onRequest) {
    this.url = url;
    this.closed = false;
    this.onRequest = onRequest;
    this.waiting = new Map();
    this.opaque = 0;
    this.received = 0;
    this.socket = new WebSocket(url);
    this.socket.binaryType = "arraybuffer";
    this.socket.onmessage = (event) => this.#receive(event.data);
    this.opened = new Promise((resolve, reject) => {
      const timer = setTimeout(() => this.close(`timed out connecting to ${url}`), CONNECT_MS);
      this.socket.onopen = () => { clearTimeout(timer); resolve(this); };
      this.socket.onclose = (event) => {
        clearTimeout(timer);
        const why = event.reason || (event.code === 1006 ? "connection lost or refused" : `code ${event.code}`);
        this.#lost(`${url}: ${why}`);
        reject(new ConnectionLost(`${url}: ${why}`));
      };
    });
    this.opened.catch(() => {}); // avoid an unhandled rejection if no request is waiting
  }

  async request(code, ext, body, timeout = REQUEST_MS) {
    await this.opened;
    if (this.closed) throw new ConnectionLost(`${this.url} is closed`);
    const opaque = this.opaque = (this.opaque + 1) & 0x7FFFFFFF;
    const received = this.received;
    return new Promise((resolve, reject) => {
      const timer = setTimeout(() => {
        this.waiting.delete(opaque);
        reject(new ConnectionLost(`${this.url} did not respond within ${timeout} ms`));
        // After a change of network, a connection can stay open and carry nothing. Pages cannot see pings.
        const isSilent = this.received === received && !this.socket.bufferedAmount;
        if (isSilent && timeout >= REQUEST_MS) this.close(`${this.url} is silent`);
      }, timeout);
      this.waiting.set(opaque, { resolve, reject, timer });
      this.socket.send(encodeFrame({ code, ext, opaque }, body));
    });
  }

  async oneway(code, ext, body) {
    await this.opened;
    if (!this.closed) this.socket.send(encodeFrame({ code, ext, flag: 2, opaque: ++this.opaque }, body));
  }

  close(reason = "closed") {
    this.#lost(reason);
    this.socket.close();
  }

  #receive(data) {
    this.received++;
    let command;
    try {
      command = decodeFrame(data);
    } catch (error) {
      this.close(`bad frame: ${error.message}`);
      return;
    }
    if (command.flag & 1) {
      const waiter = this.waiting.get(command.opaque);
      if (!waiter) return;
      this.waiting.delete(command.opaque);
      clearTimeout(waiter.timer);
      waiter.resolve(command);
    } else {
      this.onRequest(command);
    }
  }

  #lost(reason) {
    if (this.closed) return;
    this.closed = true;
    for (const { reject, timer } of this.waiting.values()) {
      clearTimeout(timer);
      reject(new ConnectionLost(reason));
    }
    this.waiting.clear();
  }
}

// --- The client

/** Return the URL of the WebSocket gateway for a broker's `host:port`. */
export function gatewayOf(address, scheme = "ws") {
  const at = address.lastIndexOf(":");
  const host = address.slice(0, at);
  return `${scheme === "wss" ? "wss" : "ws"}://${host.includes(":") && !host.startsWith("[") ? `[${host}]` : host}:${Number(address.slice(at + 1)) + GATEWAY_OFFSET}`;
}

/**
 * Connect to a cluster, and resolve with a client.
 *
 * `nameServers` is the URL of a name server's gateway, or an array of them. `gateway` maps a broker's `host:port` to a
 * URL that this page can reach; the default is the same host, port + 4, without TLS. `timeout` limits each call, in
 * milliseconds.
 */
export async function connect(nameServers, { gateway, timeout = 10_000 } = {}) {
  const urls = [nameServers].flat();
  if (!gateway && /^wss:/i.test(urls[0])) {
    console.warn('trimq: brokers are reached without TLS. For TLS, pass { gateway: (address) => gatewayOf(address, "wss") }');
  }
  const client = new Client(urls, gateway ?? gatewayOf, timeout);
  try {
    await client.requestNameServer(Code.ROUTE, { topic: TEMPLATE_TOPIC, acceptStandardJsonOnly: "true" });
  } catch (error) {
    await client.close();
    throw error;
  }
  return client;
}

class Client {
  constructor(nameServers, gateway, timeout) {
    this.id = `browser@${randomHex(8)}`;
    this.timeout = timeout;
    this.closed = false;
    this.nameServers = nameServers;
    this.gateway = gateway;
    this.links = new Map();
    this.leaders = new Map(); // broker name → { addr, term }, from responses
    this.routes = new Map(); // topic → { until, groups, down }
    this.blobsRead = new Map(); // topic → a promise for when its Blobs have been read
    this.subscriptions = new Set();
    this.turn = Math.floor(Math.random() * 1024);
    this.count = 0;
    this.heartbeatTimer = setInterval(() => this.heartbeat(), REFRESH_MS);
  }

  /**
   * Send one message. Resolves when it is acknowledged; with Raft, it is then on a majority of the replicas' disks.
   *
   * `body` is a string, bytes, a Blob, or any value that can be encoded as JSON. Rejects with `TrimqError` if the broker refuses
   * the message, or if `timeout` expires, in which case the message may have been stored.
   */
  async send(topic, body, { tag, keys = [], orderKey, delayLevel, properties = {}, timeout = this.timeout } = {}) {
    let bytes = body instanceof Blob ? null : toBytes(body);
    const size = bytes ? bytes.length : body.size;
    if (size > BODY_MAX_BYTES) throw new TrimqError(`the body has ${size} bytes, more than 4 MiB`);
    const pairs = { WAIT: "true", ...properties };
    for (const name of TRANSACTION_PROPERTIES) delete pairs[name]; // nobody would commit it
    const isNewId = !pairs.UNIQ_KEY;
    pairs.UNIQ_KEY ||= this.#nextId();
    if (tag) pairs.TAGS = tag;
    if (keys.length) pairs.KEYS = [keys].flat().join(" ");
    if (orderKey || orderKey === 0 || orderKey === 0n) pairs.__SHARDINGKEY = orderKey;
    if (delayLevel) pairs.DELAY = String(delayLevel);
    for (const [name, value] of Object.entries(pairs)) {
      if (/[\x01\x02]/.test(name + value)) throw new TrimqError(`property ${name}: the characters U+0001 and U+0002 are reserved as separators`);
    }
    const until = Date.now() + timeout;
    if (!bytes) {
      const reading = body.arrayBuffer().then((read) => { bytes = toBytes(read); });
      this.blobsRead.set(topic, Promise.allSettled([this.blobsRead.get(topic), reading]).then(() => {}));
    }
    await this.blobsRead.get(topic); // so that no later send overtakes a Blob
    if (!bytes) throw new TrimqError("cannot read the Blob");
    for (let pause = 20; ; pause = Math.min(pause * 2, 400)) {
      try {
        return await this.#sendTo(await this.#queueFor(topic, pairs), topic, pairs, bytes, { isNewId, until });
      } catch (error) {
        if (!error.keysMoving || Date.now() + pause > until) throw error;
      }
      await sleep(pause);
      await this.route(topic, { fresh: true });
    }
  }

  async #sendTo(queue, topic, pairs, bytes, { isNewId, until }) {
    const template = queue.group.fromDirectory ? FROM_DIRECTORY : TEMPLATE_TOPIC;
    const ext = {
      a: "BROWSER_PRODUCER", b: topic, c: template, d: "4", e: String(queue.id), f: "0", g: String(Date.now()),
      h: "0", i: Object.entries(pairs).map(([k, v]) => k + NAME_END + v).join(PAIR_END), j: "0", k: "false", m: "false",
      n: queue.group.name,
    };
    if (isNewId) ext.newId = "true"; // so the broker need not guess whether its response has arrived
    // Retry only in this replica group, because no other could deduplicate the id.
    const response = await this.call(queue.group.name, Code.SEND, ext, bytes, { until, done: STORED });
    const { queueId, queueOffset } = response.ext;
    return { id: pairs.UNIQ_KEY, topic, broker: queue.group.name, queue: Number(queueId), offset: Number(queueOffset) };
  }

  /**
   * Call `handler` for each message of a topic, in order within each queue. Resolves once consuming has started or, if
   * the brokers are unreachable, with a warning; it then keeps trying.
   *
   * With `mode` "cluster", the members of `group` share the messages and the brokers store its offsets. With "broadcast",
   * this page receives every message. `tags` is a filter such as "paid || shipped". `start` ("last" or "first") is the
   * starting position in queues without a committed offset.
   */
  async subscribe(topic, { group, mode = "cluster", tags = "*", start = "last" }, handler) {
    const subscription = new Subscription(this, { topic, group, mode, tags, start, handler });
    this.subscriptions.add(subscription);
    try {
      await subscription.open();
    } catch (error) {
      this.subscriptions.delete(subscription);
      throw error;
    }
    return subscription;
  }

  /** Close all subscriptions and connections. A handler must not await this, because it waits for the handlers. */
  async close() {
    this.closed = true;
    clearInterval(this.heartbeatTimer);
    await Promise.allSettled([...this.subscriptions].map((each) => each.close()));
    for (const link of this.links.values()) link.close();
  }

  // Routes

  /** Send a request to the first name server that responds. */
  async requestNameServer(code, ext) {
    let last = new ConnectionLost("no name server");
    for (let tried = 0; tried < this.nameServers.length; tried++) {
      try {
        return await this.link(this.nameServers[0]).request(code, ext);
      } catch (error) {
        last = error;
        this.nameServers.push(this.nameServers.shift());
      }
    }
    throw last;
  }

  /** Return the replica groups that host a topic, or null if it does not exist. */
  async route(topic, { fresh = false } = {}) {
    const known = this.routes.get(topic);
    if (known && !fresh && Date.now() < known.until) return known.groups;
    let response;
    try {
      response = await this.requestNameServer(Code.ROUTE, { topic, acceptStandardJsonOnly: "true", keyMap: "true" });
    } catch (error) {
      if (known) return known.groups; // a stale route is better than none
      throw error;
    }
    // Leader hints use the registered address, but the route may advertise a different one to this network.
    this.advertised = new Map(response.ext.advertised?.split(";").map((pair) => pair.split("=")));
    if (response.code === ResponseCode.TOPIC_NOT_EXIST) {
      for (const group of known?.down ?? []) group.fromDirectory = false;
      return known?.groups ?? null;
    }
    if (response.code !== ResponseCode.OK) throw new TrimqError(response.remark, response.code);
    const { groups, down } = readRoute(JSON.parse(text.decode(response.body)));
    const before = known ? [...known.groups.filter(isWritable), ...known.down] : [];
    const isIncomplete = down.some((group) => !group.writes); // the name server has restarted
    for (const group of down) group.writes ||= before.find((each) => each.name === group.name)?.writes ?? 0;
    this.routes.set(topic, { until: Date.now() + (isIncomplete ? RECHECK_MS : REFRESH_MS), groups, down });
    return groups;
  }

  /** Choose the queue for a message with these properties. Keys follow the same rule in every client. */
  async #queueFor(topic, pairs) {
    let groups = await this.route(topic);
    if (!groups?.length) {
      groups = (await this.route(TEMPLATE_TOPIC))?.map((group) => ({ ...group, writes: Math.min(4, group.writes) }));
      this.#refreshSoon(topic);
    }
    if (!groups?.length) throw new TrimqError(`topic ${topic} does not exist, and automatic topic creation is off`);
    const key = pairs.__LITE_TOPIC ?? pairs.__SHARDINGKEY ?? (flagsOf(groups) & COMPACTED ? pairs.KEYS : undefined);
    if (key !== undefined) return placeKey(topic, { groups, down: this.routes.get(topic)?.down ?? [] }, String(key));
    const queues = queuesOf(groups.filter(isWritable)).sort((a, b) => a.id - b.id || byName(a.group, b.group));
    if (!queues.length) throw new TrimqError(`topic ${topic} has no writable queue`);
    return queues[this.turn++ % queues.length];
  }

  #refreshSoon(topic) {
    setTimeout(() => { if (!this.closed) this.route(topic, { fresh: true }).catch(() => {}); }, 300);
  }

  // Calls

  link(url) {
    let link = this.links.get(url);
    if (!link || link.closed) {
      link = new Link(url, (command) => this.#handleRequest(command));
      this.links.set(url, link);
      link.opened.then(() => this.heartbeat(link), () => {});
    }
    return link;
  }

  /** Return the addresses of a replica group, the likely leader first. */
  #targets(name) {
    const addresses = {};
    for (const { groups } of this.routes.values()) {
      Object.assign(addresses, groups.find((group) => group.name === name)?.addresses);
    }
    const hint = this.leaders.get(name)?.addr;
    const sorted = Object.keys(addresses).sort((a, b) => a - b).map((id) => addresses[id]);
    return [...new Set([...(hint ? [hint] : []), ...sorted])];
  }

  /** Send a request to a replica group, retrying until the response code is in `done` or final, or `until` passes. */
  async call(name, code, ext, body, { until = Date.now() + this.timeout, done = OK_ONLY, requestTimeout = REQUEST_MS } = {}) {
    let last = new ConnectionLost(`replica group ${name} is down, or has no known address`);
    for (let pause = 20; ; pause = Math.min(pause * 2, 400)) {
      for (const address of this.#targets(name)) {
        const left = until - Date.now();
        if (left <= 0) throw last;
        try {
          const response = await this.link(this.gateway(address)).request(code, ext, body, Math.min(left, requestTimeout));
          this.#noteLeader(name, response.ext);
          if (done.has(response.code)) return response;
          last = new TrimqError(response.remark || `response code ${response.code}`, response.code);
          if (response.ext.reason === "keys_moving") throw Object.assign(last, { final: true, keysMoving: true });
          if (FINAL.has(response.code)) throw Object.assign(last, { final: true });
          break; // a temporary error: back off before the next attempt
        } catch (error) {
          if (error.final) throw error;
          last = error;
          if (this.leaders.get(name)?.addr === address) this.leaders.delete(name);
        }
      }
      if (Date.now() + pause > until || this.closed) throw last;
      await sleep(pause * (0.5 + Math.random()));
      await this.#refreshRoutesOf(name);
    }
  }

  #noteLeader(name, ext) {
    const term = Number(ext.leaderTerm ?? 0);
    const addr = this.advertised?.get(ext.leaderAddr) ?? ext.leaderAddr;
    if (addr && term >= (this.leaders.get(name)?.term ?? 0)) this.leaders.set(name, { addr, term });
  }

  async #refreshRoutesOf(name) {
    for (const [topic, { groups, down }] of this.routes) {
      if ([...groups, ...down].some((group) => group.name === name)) {
        await this.route(topic, { fresh: true }).catch(() => {});
        return;
      }
    }
  }

  #handleRequest(command) {
    if (command.code !== Code.IDS_CHANGED) return;
    for (const each of this.subscriptions) if (each.group === command.ext.consumerGroup) each.rebalance();
  }

  // Membership

  /** Register this page's subscriptions with all connected brokers, or with `one`. */
  heartbeat(one = null) {
    const consumers = [...this.subscriptions].map((each) => each.heartbeat());
    if (!consumers.length) return;
    const body = utf8.encode(JSON.stringify({ clientID: this.id, producerDataSet: [], consumerDataSet: consumers }));
    for (const link of one ? [one] : this.links.values()) {
      if (!link.closed && !this.nameServers.includes(link.url)) link.request(Code.HEARTBEAT, {}, body).catch(() => {});
    }
  }

  #nextId() {
    this.stem ??= randomHex(10);
    const now = new Date();
    const since = Date.now() - Date.UTC(now.getUTCFullYear(), now.getUTCMonth());
    this.count = (this.count + 1) & 0xFFFF;
    return this.stem + (since >>> 0).toString(16).toUpperCase().padStart(8, "0") + this.count.toString(16).toUpperCase().padStart(4, "0");
  }
}

// --- Consuming

class Subscription {
  constructor(client, { topic, group, mode, tags, start, handler }) {
    if (!group) throw new TrimqError("subscribe needs a consumer group: { group: \"...\" }");
    if (mode !== "cluster" && mode !== "broadcast") throw new TrimqError(`mode must be "cluster" or "broadcast", got ${mode}`);
    Object.assign(this, { client, topic, group, mode, start, handler, closed: false });
    const filter = tags.trim() || "*";
    if (!tagsOf(filter).length) throw new TrimqError(`tags must name a tag or be "*", got "${tags}"`);
    this.topics = mode === "cluster" ? { [topic]: filter, [`%RETRY%${group}`]: "*" } : { [topic]: filter };
    this.awaitedRetries = new Set(); // the replica groups whose new retry topic is not in the route yet
    this.version = String(Date.now());
    this.readers = new Map(); // "topic broker queue" → Reader
    this.rebalancing = null;
  }

  async open() {
    await this.rebalance();
    if (!this.readers.size) this.#soon(500); // the topic may not exist yet, or a rebalance may be pending
    this.timer = setInterval(() => this.rebalance(), REFRESH_MS);
    this.committer = setInterval(() => this.commit(), COMMIT_MS);
  }

  /**
   * Stop consuming, wait for running handlers, commit the offsets, and leave the consumer group.
   *
   * A handler may call this, but must not await it: it would be waiting for itself.
   */
  async close() {
    if (this.closed) return;
    this.closed = true;
    clearInterval(this.timer);
    clearInterval(this.committer);
    this.client.subscriptions.delete(this);
    const readers = [...this.readers.values()];
    await Promise.all(readers.map((reader) => reader.stop()));
    await this.commit(readers);
    const leave = { clientID: this.client.id, consumerGroup: this.group };
    await Promise.allSettled([...this.client.links.values()]
      .filter((link) => !link.closed && !this.client.nameServers.includes(link.url))
      .map((link) => link.request(Code.UNREGISTER, leave, undefined, 1_000)));
  }

  heartbeat() {
    return {
      groupName: this.group, consumeType: "CONSUME_PASSIVELY", consumeFromWhere: "CONSUME_FROM_LAST_OFFSET",
      messageModel: this.mode === "cluster" ? "CLUSTERING" : "BROADCASTING", unitMode: false,
      subscriptionDataSet: Object.entries(this.topics).map(([topic, subString]) => ({
        topic, subString, classFilterMode: false, expressionType: "TAG", subVersion: Number(this.version),
        tagsSet: [], codeSet: [],
      })),
    };
  }

  /** Recompute this page's queue assignment, and start and stop readers to match. */
  rebalance() {
    if (this.rebalancing) return this.rebalancing;
    this.rebalancing = this.#rebalance()
      .catch((error) => { console.warn("trimq: rebalance failed, will retry:", error.message); this.#soon(1_000); })
      .finally(() => { this.rebalancing = null; });
    return this.rebalancing;
  }

  /** Note that a replica group has a retry. The group's first one creates its retry topic there. */
  expectRetry(broker) {
    if (this.client.routes.get(`%RETRY%${this.group}`)?.groups.some((group) => group.name === broker)) return;
    if (!this.awaitedRetries.size) this.#soon(200);
    this.awaitedRetries.add(broker);
  }

  #soon(ms) {
    setTimeout(() => { if (!this.closed) this.rebalance(); }, ms);
  }

  async #rebalance() {
    const queues = [];
    for (const topic of Object.keys(this.topics)) {
      const groups = (await this.client.route(topic, { fresh: true })) ?? [];
      if (topic === this.topic) {
        if (!groups.length) this.#soon(1_000);
      } else {
        for (const { name } of groups) this.awaitedRetries.delete(name);
        if (this.awaitedRetries.size) this.#soon(1_000);
      }
      for (const group of groups.filter((each) => each.perm & 4)) {
        for (let id = 0; id < group.reads; id++) queues.push({ topic, broker: group.name, id });
        // Brokers track members by heartbeat, so connect to every replica group's leader.
        if (this.mode === "cluster") await this.#join(group);
      }
    }
    // Queues that appear later are read from the start, so "subscribe, then send" on a new topic misses nothing.
    this.knownAtStart ??= new Set(queues.map(nameOf));
    if (this.closed) return;
    const mine = new Set((this.mode === "cluster" ? await this.#share(queues) : queues).map(nameOf));
    for (const [name, reader] of this.readers) {
      if (!mine.has(name)) {
        this.readers.delete(name);
        reader.stop().then(() => this.commit([reader]));
      }
    }
    for (const queue of queues) {
      const name = nameOf(queue);
      if (mine.has(name) && !this.readers.has(name) && !this.closed) {
        const reader = new Reader(this, queue, !this.knownAtStart.has(name));
        await reader.begin();
        this.readers.set(name, reader);
      }
    }
  }

  async #join(group) {
    for (const address of Object.values(group.addresses)) {
      try {
        const link = this.client.link(this.client.gateway(address));
        await link.opened;
        this.client.heartbeat(link);
      } catch { /* this replica is down, but the others get the heartbeat */ }
    }
  }

  async #share(queues) {
    const shares = [];
    for (const topic of Object.keys(this.topics)) {
      const own = queues.filter((queue) => queue.topic === topic);
      if (!own.length) continue;
      const response = await this.client.call(own[0].broker, Code.CONSUMER_LIST, { consumerGroup: this.group }, undefined, {
        done: new Set([ResponseCode.OK, 1]),
      });
      const members = response.code === ResponseCode.OK ? JSON.parse(text.decode(response.body)).consumerIdList.sort() : [];
      const index = members.indexOf(this.client.id);
      if (index < 0) { this.#soon(200); continue; } // the heartbeat has not arrived yet
      shares.push(...averagely(own, members.length, index));
    }
    return shares;
  }

  /** Commit the offsets of the handled messages. */
  async commit(readers = [...this.readers.values()]) {
    if (this.mode !== "cluster") return;
    await Promise.allSettled(readers.filter((reader) => reader.handled > reader.committed).map(async (reader) => {
      const { topic, broker, id } = reader.queue;
      const offset = reader.handled;
      await this.client.call(broker, Code.UPDATE_OFFSET, {
        consumerGroup: this.group, topic, queueId: String(id), commitOffset: String(offset),
      }, undefined, { until: Date.now() + 3_000 });
      reader.committed = offset;
    }));
  }
}

class Reader {
  constructor(subscription, queue, young) {
    Object.assign(this, { subscription, queue, young, stopped: false, next: 0, handled: -1, committed: -1 });
    const tags = subscription.topics[queue.topic];
    this.wanted = tags === "*" ? null : new Set(tagsOf(tags));
  }

  async begin() {
    const { client, group, mode, start } = this.subscription;
    const { topic, broker, id } = this.queue;
    const at = { topic, queueId: String(id) };
    let known = null;
    if (mode === "cluster") {
      const response = await client.call(broker, Code.QUERY_OFFSET, { consumerGroup: group, ...at }, undefined, {
        done: new Set([ResponseCode.OK, ResponseCode.QUERY_NOT_FOUND]),
      });
      if (response.code === ResponseCode.OK) known = Number(response.ext.offset);
    }
    if (known === null) {
      const last = start === "last" && !this.young && !topic.startsWith("%RETRY%");
      known = last ? Number((await client.call(broker, Code.MAX_OFFSET, at)).ext.offset) : 0;
    }
    this.next = this.handled = this.committed = known;
    this.running = this.#run();
  }

  async stop() {
    this.stopped = true;
    // Wait only for the running handler, not for a long poll, which can take 15 s.
    await this.handling?.catch(() => {});
  }

  async #run() {
    while (!this.stopped) {
      try {
        const messages = await this.#pull();
        for (const message of messages) {
          if (this.stopped) return;
          this.handling = this.#handle(message);
          await this.handling;
          this.handled = message.offset + 1;
        }
        if (!this.stopped) this.handled = this.next;
      } catch (error) {
        if (this.stopped) return;
        this.next = this.handled; // if a retry could not be stored, its message and those after it are read again
        await sleep(200 + 300 * Math.random());
      }
    }
  }

  async #pull() {
    const { client, group, topics, version } = this.subscription;
    const { topic, broker, id } = this.queue;
    const response = await client.call(broker, Code.PULL, {
      consumerGroup: group, topic, queueId: String(id), queueOffset: String(this.next), maxMsgNums: String(PULL_COUNT),
      sysFlag: "6", commitOffset: "0", suspendTimeoutMillis: String(HOLD_MS), subscription: topics[topic],
      subVersion: version, expressionType: "TAG",
    }, undefined, {
      until: Date.now() + HOLD_MS + REQUEST_MS, requestTimeout: HOLD_MS + REQUEST_MS,
      done: new Set([ResponseCode.OK, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_NOW, ResponseCode.PULL_OFFSET_MOVED]),
    });
    const messages = response.code === ResponseCode.OK ? await decodeMessages(response.body, broker) : [];
    this.next = Number(response.ext.nextBeginOffset ?? this.next);
    return messages.filter((message) => !this.wanted || this.wanted.has(message.tag)); // the broker filters by hash only
  }

  async #handle(message) {
    const { mode, handler } = this.subscription;
    try {
      await handler(message);
    } catch (error) {
      console.warn(`trimq: the handler failed for ${message.topic} ${message.id}:`, error);
      if (mode !== "cluster") return; // broadcast messages are not retried
      await this.#sendBack(message);
    }
  }

  async #sendBack(message) {
    const { client, group } = this.subscription;
    try {
      await client.call(this.queue.broker, Code.SEND_BACK, {
        group, offset: String(message.position), delayLevel: "0", originMsgId: message.id, originTopic: message.topic,
        unitMode: "false", maxReconsumeTimes: "16",
      });
    } catch (error) {
      console.warn(`trimq: cannot store the retry of ${message.id}, so it is handled here again:`, error.message);
      if (error.final) await sleep(REQUEST_MS); // other errors have already taken until the timeout
      throw error;
    }
    this.subscription.expectRetry(this.queue.broker);
  }
}

// --- Utilities

const nameOf = (queue) => `${queue.topic} ${queue.broker} ${queue.id}`;
const tagsOf = (filter) => filter.split("||").map((tag) => tag.trim()).filter(Boolean);

/** RocketMQ's AllocateMessageQueueAveragely: all members compute the same assignment from the same sorted lists. */
export function averagely(queues, members, index) {
  const rest = queues.length % members;
  const size = queues.length <= members ? 1 : Math.floor(queues.length / members) + (rest > 0 && index < rest ? 1 : 0);
  const start = rest > 0 && index < rest ? index * size : index * size + rest;
  return queues.slice(start, Math.min(start + size, queues.length));
}

const byName = (a, b) => (a.name < b.name ? -1 : 1);
const isWritable = (group) => group.perm & 2;
const flagsOf = (groups) => groups.reduce((all, group) => all | group.flags, 0);
const queuesOf = (groups) => [...groups].sort(byName).flatMap((group) => Array.from({ length: group.writes }, (_, id) => ({ group, id })));

/** Return the running replica groups of a route, and those that are down. A down group's `writes` is 0 if unknown. */
function readRoute(data) {
  const brokers = new Map(data.brokerDatas.map((broker) => [broker.brokerName, broker.brokerAddrs]));
  const groups = data.queueDatas
    .filter((queues) => brokers.has(queues.brokerName))
    .map((queues) => ({
      name: queues.brokerName, addresses: brokers.get(queues.brokerName), perm: queues.perm,
      reads: queues.readQueueNums, writes: queues.writeQueueNums, flags: queues.topicSysFlag ?? 0,
    }))
    .sort(byName);
  const down = [...(data.missingQueues ?? []), ...(data.vacatedQueues ?? [])]
    .filter((queues) => !brokers.has(queues.brokerName))
    .map((queues) => ({ name: queues.brokerName, writes: queues.writeQueueNums, fromDirectory: data.fromDirectory }));
  return { groups, down };
}

/**
 * Return the queue for an order key. A replica group that is down still counts, so that no other group's keys move.
 * Its own keys go to the others at once, unless the topic is strict or compacted.
 */
function placeKey(topic, { groups, down }, key) {
  const pick = (queues) => queues[Math.abs(javaHash(key)) % queues.length];
  const pinned = (flagsOf(groups) & (COMPACTED | OLD_KEYS)) === COMPACTED; // even to a read-only group
  const waits = pinned || flagsOf(groups) & STRICT;
  const running = groups.filter((group) => pinned || isWritable(group));
  const unknown = down.find((group) => !group.writes);
  if (waits && unknown) throw new TrimqError(`cannot place the keys of topic ${topic} while replica group ${unknown.name} is down`);
  const own = pick(queuesOf([...running, ...down]));
  const queue = own && !waits && down.includes(own.group) ? pick(queuesOf(running)) : own;
  if (!queue) throw new TrimqError(`topic ${topic} has no writable queue`);
  return queue;
}

/** Java's String.hashCode, so that every client maps a key to the same queue. */
export function javaHash(string) {
  let hash = 0;
  for (let at = 0; at < string.length; at++) hash = (31 * hash + string.charCodeAt(at)) | 0;
  return hash;
}

function randomHex(bytes) {
  return Array.from(crypto.getRandomValues(new Uint8Array(bytes)), (b) => b.toString(16).padStart(2, "0")).join("").toUpperCase();
}

function toBytes(body) {
  if (ArrayBuffer.isView(body)) return new Uint8Array(body.buffer, body.byteOffset, body.byteLength);
  if (Object.prototype.toString.call(body) === "[object ArrayBuffer]") return new Uint8Array(body); // also another frame's
  return utf8.encode(typeof body === "string" ? body : JSON.stringify(body));
}
