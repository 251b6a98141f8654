// Samples this member's `/metrics`, and draws requests, latency and memory.

import * as api from './api.js';
import { h } from './dom.js';
import { duration, short, size } from './format.js';

const SAMPLE_MS = 2000;
const SPAN_MS = 180_000;
// Slower buckets are too wide to interpolate in: a timeout after 5 s would read as 9.9 s.
const SLOW_SECONDS = 1;
const WIDTH = 300;
const HEIGHT = 64;

let samples = [];

/** Keeps sampling in the background. */
export async function sample() {
  try {
    const now = summarize(await api.text('GET', 'metrics'));
    const recent = samples.filter(({ time }) => now.time - time <= SPAN_MS);
    const newest = { ...now, ...rates(samples.at(-1), now) };
    samples = [...recent, newest];
  } catch (error) {
    // The monitor reports a member that is down.
    if (!(error instanceof api.ApiError)) throw error;
  } finally {
    setTimeout(sample, SAMPLE_MS);
  }
}

/** Returns when this member's process started, if its system reports that. */
export const startTime = () => samples.at(-1)?.started;

function summarize(text) {
  const started = 1000 * text.match(/^process_start_time_seconds (\S+)$/m)?.[1];
  const sums = { time: Date.now(), started, requests: 0, errors: 0, buckets: new Map() };
  for (const [, name, labels = '', digits] of text.matchAll(/^raftkv_(\w+)(\{.*\})? (\S+)$/gm)) {
    const value = Number(digits);
    if (name === 'store_size_bytes') sums.bytes = value;
    if (name === 'store_quota_bytes') sums.quota = value;
    // The operation `status` counts probes, and the polls of this page.
    if (name === 'requests_total' && !labels.includes('operation="status"')) {
      sums.requests += value;
      if (/outcome="(server_error|unknown)"/.test(labels)) sums.errors += value;
    }
    if (name === 'request_duration_seconds_bucket') {
      const bound = Number(labels.match(/le="([^"]+)"/)[1].replace('Inf', 'Infinity'));
      sums.buckets.set(bound, (sums.buckets.get(bound) ?? 0) + value);
    }
  }
  return sums;
}

function rates(before, now) {
  // Counters start again when the member restarts, or when a proxy turns to another member.
  if (!before || now.requests < before.requests || !Object.is(now.started, before.started)) return {};
  const seconds = (now.time - before.time) / 1000;
  const buckets = [...now.buckets].map(([bound, count]) => [bound, count - (before.buckets.get(bound) ?? 0)]);
  return {
    rate: (now.requests - before.requests) / seconds,
    errorRate: (now.errors - before.errors) / seconds,
    p50: quantile(buckets, 0.5),
    p99: quantile(buckets, 0.99),
  };
}

/** Interpolates in cumulative buckets, like `histogram_quantile` in Prometheus. */
function quantile(buckets, share) {
  const rank = share * (buckets.at(-1)?.[1] ?? 0);
  if (rank <= 0) return undefined;
  const index = buckets.findIndex(([, count]) => count >= rank);
  const [low, below] = buckets[index - 1] ?? [0, 0];
  const [high, count] = buckets[index];
  return low >= SLOW_SECONDS ? low : low + ((high - low) * (rank - below)) / (count - below);
}

export function charts(member) {
  const { rate, errorRate, p50, p99, bytes, quota } = samples.at(-1) ?? {};
  const perSecond = (number) => `${short(Math.round(number * 10) / 10)}/s`;
  const latency = (seconds) => (seconds >= SLOW_SECONDS ? '≥ ' : '') + duration(seconds);
  return [
    chart(
      `Requests to ${member}`,
      ['rate', 'errorRate'],
      perSecond,
      rate === undefined ? '–' : perSecond(rate),
      errorRate > 0 ? `${perSecond(errorRate)} failed` : 'none failed',
    ),
    chart(
      'Latency',
      ['p99', 'p50'],
      latency,
      p99 ? latency(p99) : '–',
      p99 ? `p99, median ${latency(p50)}` : 'idle',
    ),
    chart('Store memory', ['bytes'], size, quota ? size(bytes) : '–', quota && `of the ${size(quota)} quota`),
  ];
}

/** Splits the samples where they lack a field, as the latency of a time without requests does. */
function runsOf(field) {
  const runs = [[]];
  for (const sample of samples) {
    if (sample[field] === undefined) runs.push([]);
    else runs.at(-1).push(sample);
  }
  return runs.filter((run) => run.length > 0);
}

/** Draws some fields of the samples. The scale ends a little above the peak. */
function chart(title, fields, format, value, note) {
  const peak = Math.max(0, ...samples.flatMap((sample) => fields.map((field) => sample[field] ?? 0)));
  const top = peak * 1.15 || 1;
  const end = samples.at(-1)?.time;
  const span = Math.max(end - samples[0]?.time, 10 * SAMPLE_MS);
  const x = ({ time }) => (WIDTH * (1 - (end - time) / span)).toFixed(1);
  const series = fields.map((field) => {
    if (!samples.some((sample) => sample[field] > 0)) return h('g');
    const runs = runsOf(field);
    const points = (run) => run.map((sample) => `${x(sample)},${(HEIGHT * (1 - sample[field] / top)).toFixed(1)}`).join(' ');
    return h(
      `g.${field}`,
      {},
      h('path.area', { d: runs.map((run) => `M${x(run[0])},${HEIGHT} ${points(run)} V${HEIGHT}`).join(' ') }),
      // A single sample becomes a short dash.
      h('path.stroke', { d: runs.map((run) => `M${points(run)}${run.length === 1 ? ' h-4' : ''}`).join(' ') }),
    );
  });
  return h(
    'section.card.chart',
    {},
    h('h2', {}, title),
    h('p', {}, h('strong', {}, value), ' ', h('span.muted', {}, note)),
    h(
      'svg',
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' },
      h('line.axis', { x2: WIDTH, y1: HEIGHT, y2: HEIGHT }),
      series,
    ),
    h('small.muted', {}, peak > 0 ? `Peak ${format(peak)} in the last ${duration(span / 1000)}` : 'Nothing yet'),
  );
}
