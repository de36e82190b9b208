// Translation and number formatting. The English text is the key, and zh.json has the Chinese translation.

const LANGUAGES = { en: 'English', zh: '中文' };
const saved = localStorage.getItem('trimq.language');
export const language = LANGUAGES[saved] ? saved : navigator.language.startsWith('zh') ? 'zh' : 'en';
export const other = language === 'en' ? 'zh' : 'en';
export const otherName = LANGUAGES[other];
const [chinese, findings] = await Promise.all(['zh.json', 'findings.zh.json'].map(async (name) => (language === 'zh' ? (await fetch(name)).json() : {})));
document.documentElement.lang = language === 'zh' ? 'zh-CN' : 'en';

export function setLanguage(which) {
  localStorage.setItem('trimq.language', which);
  location.reload();
}

const fill = (text, values) => text.replace(/\{(\w+)\}/g, (all, name) => values[name] ?? all);
export const t = (text, values = {}) => fill(chinese[text] ?? text, values);

// The doctor's findings arrive already formatted. The longest matching pattern translates each, or it stays in English.
const patterns = Object.entries(findings)
  .sort(([a], [b]) => b.length - a.length)
  .map(([english, text]) => [new RegExp(`^${english.replace(/[.*+?^$()|[\]\\]/g, '\\$&').replace(/\{(\w+)\}/g, '(?<$1>.*?)')}$`), text]);

export function finding(sentence) {
  const [pattern, text] = patterns.find(([each]) => each.test(sentence)) ?? [];
  return pattern ? fill(text, pattern.exec(sentence).groups ?? {}) : sentence;
}

const locale = language === 'zh' ? 'zh-CN' : 'en-GB';
const whole = new Intl.NumberFormat(locale, { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat(locale, { maximumFractionDigits: 1 });
const AGES = [[1, 'ms'], [1_000, 's'], [60_000, 'min'], [3_600_000, 'h'], [86_400_000, 'd']];

export const number = (value) => whole.format(value);
export const brief = new Intl.NumberFormat(locale, { notation: 'compact' }).format;

// Pluralize: count(3, 'message') is '3 messages'.
export const count = (value, thing) => t(value === 1 ? `{n} ${thing}` : `{n} ${thing}s`, { n: number(value) });

export function rate(value) {
  if (!value) return '0';
  return value < 0.05 ? '<0.1' : tenths.format(value);
}

// Format a duration in its largest unit: 45 ms, 6.3 s, 4 min.
export function span(ms) {
  const [unit, name] = AGES.findLast(([each]) => ms >= each) ?? AGES[0];
  const value = ms / unit;
  const shown = ['s', 'h', 'd'].includes(name) && value < 10 ? tenths.format(value) : number(name === 'ms' || name === 's' ? Math.round(value) : Math.floor(value));
  return `${shown} ${t(name)}`;
}

export function size(bytes) {
  const names = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let at = 0;
  for (; bytes >= 1024 && at < names.length - 1; at++) bytes /= 1024;
  return `${(bytes < 10 ? tenths : whole).format(bytes)} ${names[at]}`;
}

export const percent = new Intl.NumberFormat(locale, { style: 'percent', maximumFractionDigits: 0 }).format;

const clock = new Intl.DateTimeFormat(locale, { hour: '2-digit', minute: '2-digit', second: '2-digit', hourCycle: 'h23' });
export const minute = new Intl.DateTimeFormat(locale, { hour: '2-digit', minute: '2-digit', hourCycle: 'h23' }).format;
const day = new Intl.DateTimeFormat(locale, { day: 'numeric', month: 'short' });
const full = new Intl.DateTimeFormat(locale, { dateStyle: 'full', timeStyle: 'long' });

// Format the time of day, with the date unless it is today.
export function time(ms, { fine = false } = {}) {
  const at = new Date(ms);
  const text = clock.format(at) + (fine ? `.${String(at.getMilliseconds()).padStart(3, '0')}` : '');
  return at.toDateString() === new Date().toDateString() ? text : `${day.format(at)} ${text}`;
}

export const fullTime = (ms) => full.format(new Date(ms));
