// Charts of message rates and lag, from the feed `history`.

import { h } from './dom.js';
import { atLeast, changed, frame, placeholder, section } from './parts.js';
import { brief, minute, number, rate, span, t, time } from './words.js';

const RANGES = { '5m': 300_000, '15m': 900_000, '1h': 3_600_000, '6h': 21_600_000, '24h': 86_400_000 };
const SHORTEST_MS = 30_000;
const rangeOf = (at) => (Object.hasOwn(RANGES, at.all.range) ? at.all.range : '15m');
export const historyFeed = (at, kind) => ['history', { kind, name: at.name, seconds: RANGES[rangeOf(at)] / 1000 }];

let pointer = null; // percent of the width, shared by both charts

// Points are [time, produced/s, consumed/s, lag], oldest first; null is a period without data.
function chart(title, lines, points, [start, end], show, current) {
  const known = points.filter(Boolean);
  const most = Math.max(2, ...known.flatMap((point) => lines.map(({ column }) => point[column])));
  const top = [1, 1.2, 1.6, 2, 3, 4, 6, 8, 10].map((each) => each * 10 ** Math.floor(Math.log10(most))).find((each) => each >= most);
  const x = ([at]) => Math.max(0, (100 * (at - start)) / (end - start)).toFixed(2);
  const y = (value) => (100 - (100 * value) / top).toFixed(2);
  const runs = points.reduce((all, point) => (point ? all.at(-1).push(point) : all.push([]), all), [[]]).filter((run) => run.length);
  const stroke = (run, column) => `M${run.map((point) => `${x(point)} ${y(point[column])}`).join('L')}h0.01`;
  const near = pointer === null || !known.length ? null : known.reduce((a, b) => (Math.abs(x(b) - pointer) < Math.abs(x(a) - pointer) ? b : a));
  const point = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    pointer = event.type === 'pointerleave' ? null : (100 * (event.clientX - left)) / width;
    frame.redraw();
  };
  const value = ({ column }) => (near ?? current)[column];
  return h('figure.card.chart', {},
    h('figcaption', {},
      h('span.name', {}, title, near ? h('small', {}, ` ${time(near[0])}`) : null),
      lines.map((each) => h('span', { class: each.style }, each.label ? h('i', {}) : null, each.label, ' ', h('b', {}, value(each) === null ? '–' : near ? show(value(each)) : atLeast(value(each), show))))),
    h('div.axis', {}, [top, top / 2, 0].map((each) => h('small', {}, brief(each)))),
    h('svg', { viewBox: '0 0 100 100', role: 'img', preserveAspectRatio: 'none', onpointermove: point, onpointerleave: point, 'aria-label': t('{title}: at most {most} in the last {span}', { title, most: show(most), span: span(end - start) }) },
      h('path.grid', { d: `M0 0H100M0 50H100M0 100H100${near ? `M${x(near)} 0V100` : ''}` }),
      h('path.area', { class: lines[0].style, d: runs.map((run) => `${stroke(run, lines[0].column)}V100H${x(run[0])}Z`).join('') }),
      lines.map((each) => h('path', { class: each.style, d: runs.map((run) => stroke(run, each.column)).join('') }))),
    h('div.scale', {}, [start, (start + end) / 2, end].map((each) => h('span', {}, end - start < RANGES['5m'] ? time(each) : minute(each)))));
}

// `current` is {produced, consumed, lag} as the rest of the page shows them.
export function charts(at, history, current) {
  const range = rangeOf(at);
  const picker = h('div.segments', { role: 'group', 'aria-label': t('Time range') },
    Object.entries(RANGES).map(([name, ms]) => h('a', { href: changed(at, { range: name }), 'aria-current': name === range ? 'true' : null }, span(ms))));
  if (history?.full) return section(t('Rates and lag'), null, placeholder(t('Not recorded: the console keeps the history of {n} active topics and groups.', { n: number(history.full) })));
  const end = Date.now();
  const points = (history?.points ?? []).map((point) => point && [history.received - point[0], ...point.slice(1)]);
  // The axis begins where the data does, until that fills the range.
  const first = points.find(Boolean)?.[0] ?? end;
  const period = [Math.max(end - RANGES[range], Math.min(first, end - SHORTEST_MS)), end];
  const now = [end, current.produced, current.consumed, current.lag];
  const young = history && history.recorded < RANGES[range];
  return section([t('Rates and lag'), young ? h('small', {}, ' ', history.recorded ? t('recorded for {span}', { span: span(history.recorded) }) : t('no data yet')) : null], picker,
    h('div.charts', {},
      chart(t('Messages/s'), [{ column: 1, style: 'in', label: t('Produced') }, { column: 2, style: 'out', label: t('Consumed') }], points, period, rate, now),
      chart(t('Lag'), [{ column: 3, style: 'lag' }], points, period, number, now)));
}
