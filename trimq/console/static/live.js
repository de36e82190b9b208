// The one connection: feeds that are watched, and actions. It comes back by itself, and takes up its watches again.

import { t } from './words.js';

const AGAIN_MS = 1000;
const MESSAGE_MAX_BYTES = 256 << 10;
const TOKEN = 'trimq.token';

let socket = null;
let serial = 0;
const watches = new Map(); // number → {what, arguments, take}
const answers = new Map(); // number → [resolve, reject]

export const line = { state: 'connecting', since: Date.now(), hello: null, told: () => {} };

function become(state) {
  if (line.state !== state) Object.assign(line, { state, since: Date.now() });
  line.told();
}

export function open() {
  socket = new WebSocket(`${location.protocol === 'https:' ? 'wss' : 'ws'}://${location.host}/live`);
  socket.onmessage = (event) => hear(JSON.parse(event.data));
  socket.onclose = () => {
    for (const [, reject] of answers.values()) reject(new Error(t('The connection was lost. Check whether the action completed.')));
    answers.clear();
    become('lost');
    setTimeout(open, AGAIN_MS);
  };
}

function hear(said) {
  if (said.hello) {
    line.hello = said.hello;
    if (said.hello.refused) become('refused');
    else if (said.hello.login) enter();
    else begin();
  } else if (said.watch !== undefined) watches.get(said.watch)?.take(said.reading);
  else {
    const [resolve, reject] = answers.get(said.id) ?? [() => {}, () => {}];
    answers.delete(said.id);
    if (said.error) reject(new Error(said.error));
    else resolve(said.done);
  }
}

function begin() {
  become('open');
  for (const [number, each] of watches) say({ watch: number, what: each.what, arguments: each.arguments });
}

async function enter() {
  const token = sessionStorage.getItem(TOKEN);
  if (token && (await ask({ token }))) begin();
  else become('login');
}

export async function logIn(user, secret) {
  sessionStorage.setItem(TOKEN, await ask({ login: { user, secret } }));
  line.hello.login = true;
  begin();
}

export function logOut() {
  say({ logout: sessionStorage.getItem(TOKEN) });
  sessionStorage.removeItem(TOKEN);
  location.reload();
}

const say = (what) => socket.send(JSON.stringify(what));

function ask(what) {
  const id = ++serial;
  return new Promise((resolve, reject) => {
    if (socket?.readyState !== WebSocket.OPEN) return reject(new Error(t('No connection to the console')));
    if (new Blob([JSON.stringify({ ...what, id })]).size > MESSAGE_MAX_BYTES) return reject(new Error(t('The console accepts up to 256 KiB. Use trimq send for larger messages.')));
    answers.set(id, [resolve, reject]);
    return say({ ...what, id });
  });
}

// All arguments travel as text; empty ones not at all.
const texts = (all) => Object.fromEntries(Object.entries(all).filter(([, each]) => each !== '' && each !== undefined && each !== null).map(([name, each]) => [name, String(each)]));

// Do something; resolves with what came of it, or throws why not.
export const act = (name, all = {}) => ask({ do: name, arguments: texts(all) });

// Call `take` with each reading of a feed, until what is returned is called.
export function watch(what, all, take) {
  const number = ++serial;
  watches.set(number, { what, arguments: texts(all), take });
  if (line.state === 'open') say({ watch: number, what, arguments: texts(all) });
  return () => {
    watches.delete(number);
    if (line.state === 'open') say({ leave: number });
  };
}
