// The WebSocket for feeds and actions. It reconnects automatically and restores its watches.

import { t } from './words.js';

const RECONNECT_MS = 1000;
const MESSAGE_MAX_BYTES = 256 << 10;
const TOKEN = 'trimq.token';

let socket = null;
let serial = 0;
const watches = new Map(); // number → {what, arguments, take}
const pending = new Map(); // number → [resolve, reject]

export const line = { state: 'connecting', since: Date.now(), hello: null, onChange: () => {} };

function setState(state) {
  if (line.state !== state) Object.assign(line, { state, since: Date.now() });
  line.onChange();
}

export function open() {
  socket = new WebSocket(`${location.protocol === 'https:' ? 'wss' : 'ws'}://${location.host}/live`);
  socket.onmessage = (event) => receive(JSON.parse(event.data));
  socket.onclose = () => {
    for (const [, reject] of pending.values()) reject(new Error(t('The connection was lost. Check whether the action completed.')));
    pending.clear();
    setState('lost');
    setTimeout(open, RECONNECT_MS);
  };
}

function receive(message) {
  if (message.hello) {
    line.hello = message.hello;
    if (message.hello.refused) setState('refused');
    else if (message.hello.login) enter();
    else begin();
  } else if (message.watch !== undefined) watches.get(message.watch)?.take(message.reading);
  else {
    const [resolve, reject] = pending.get(message.id) ?? [() => {}, () => {}];
    pending.delete(message.id);
    if (message.error) reject(new Error(message.error));
    else resolve(message.done);
  }
}

function begin() {
  setState('open');
  for (const [number, each] of watches) send({ watch: number, what: each.what, arguments: each.arguments });
}

async function enter() {
  const token = sessionStorage.getItem(TOKEN);
  if (token && (await request({ token }))) begin();
  else setState('login');
}

export async function logIn(user, secret) {
  sessionStorage.setItem(TOKEN, await request({ login: { user, secret } }));
  line.hello.login = true;
  begin();
}

export function logOut() {
  send({ logout: sessionStorage.getItem(TOKEN) });
  sessionStorage.removeItem(TOKEN);
  location.reload();
}

const send = (what) => socket.send(JSON.stringify(what));

function request(what) {
  const id = ++serial;
  return new Promise((resolve, reject) => {
    if (socket?.readyState !== WebSocket.OPEN) return reject(new Error(t('No connection to the console')));
    if (new Blob([JSON.stringify({ ...what, id })]).size > MESSAGE_MAX_BYTES) return reject(new Error(t('The console accepts up to 256 KiB. Use trimq send for larger messages.')));
    pending.set(id, [resolve, reject]);
    return send({ ...what, id });
  });
}

// Arguments are sent as strings, and empty ones are omitted.
const texts = (all) => Object.fromEntries(Object.entries(all).filter(([, each]) => each !== '' && each !== undefined && each !== null).map(([name, each]) => [name, String(each)]));

// Run an action. Resolves with its result, or rejects with its error.
export const act = (name, all = {}) => request({ do: name, arguments: texts(all) });

// Call `take` with each reading of a feed. Returns a function that unsubscribes.
export function watch(what, all, take) {
  const number = ++serial;
  watches.set(number, { what, arguments: texts(all), take });
  if (line.state === 'open') send({ watch: number, what, arguments: texts(all) });
  return () => {
    watches.delete(number);
    if (line.state === 'open') send({ leave: number });
  };
}
