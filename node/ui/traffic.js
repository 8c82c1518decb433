// Derives the cluster's request rate, error rate and p99.9 from successive samples of each member's request
// totals. Does not access the DOM.

import { sum } from './cluster.js';

const WINDOW_MS = 60_000;
/** Samples that are further apart (a hidden tab, an unreachable member) are not compared. */
const SAMPLE_GAP_MS_MAX = 15_000;

/**
 * @typedef {Map<string | number | null, number>} Counts by error reason, or by upper latency bound
 * @typedef {{at: number, ms: number, rate: number, total: number, errors: Counts, latency: Counts}} Interval
 * @typedef {{ms: number, rate: number, total: number, errors: [string, number][], p999Us: ?number,
 *   overflow: boolean}} Summary `p999Us` is a histogram bound; with `overflow`, p99.9 exceeds every bound
 */

/** @param {Counts} counts @param {Iterable<[any, number | string]>} [pairs] @param {number} [sign] */
function addCounts(counts, pairs = [], sign = 1) {
  for (const [key, value] of pairs) counts.set(key, (counts.get(key) ?? 0) + sign * Number(value));
}

export class Traffic {
  /** Each member's last sample, by member id. @type {Map<string, object>} */
  #samples = new Map();
  /** @type {Interval[]} */
  #intervals = [];

  /** @param {{id: string, status?: object}[]} members @param {number} now in milliseconds */
  record(members, now) {
    const interval = { at: now, ms: 0, rate: 0, total: 0, errors: new Map(), latency: new Map() };
    const samples = new Map();
    for (const { id, status } of members) {
      const [before, after] = [this.#samples.get(id), status?.requests];
      if (!after) continue;
      samples.set(id, after);
      // A restart resets the member's uptime and totals. NaN (no earlier sample) also fails this check.
      const ms = after.uptime_ms - before?.uptime_ms;
      const total = after.total - before?.total;
      if (!(ms > 0 && ms <= SAMPLE_GAP_MS_MAX && total >= 0)) continue;
      interval.ms = Math.max(interval.ms, ms);
      interval.rate += (total * 1000) / ms;
      interval.total += total;
      for (const field of ['errors', 'latency']) {
        addCounts(interval[field], after[field]);
        addCounts(interval[field], before[field], -1);
      }
    }
    this.#samples = samples;
    if (interval.ms > 0) this.#intervals.push(interval);
    this.#intervals = this.#intervals.filter(({ at }) => at > now - WINDOW_MS);
  }

  /** @returns {?Summary} the figures of the last minute, or null until a member has two samples */
  summary() {
    const intervals = this.#intervals;
    if (intervals.length === 0) return null;
    const [errors, latency] = [new Map(), new Map()];
    for (const interval of intervals) {
      addCounts(errors, interval.errors);
      addCounts(latency, interval.latency);
    }
    // Percentiles cannot be averaged, so p99.9 comes from the merged histogram.
    const buckets = [...latency].sort(([a], [b]) => (a ?? Infinity) - (b ?? Infinity));
    let remaining = Math.ceil((sum([...latency.values()]) * 999) / 1000);
    const [bound] = buckets.find(([, count]) => count > 0 && (remaining -= count) <= 0) ?? [];
    const ms = sum(intervals.map((interval) => interval.ms));
    return {
      ms,
      rate: sum(intervals.map((interval) => interval.rate * interval.ms)) / ms,
      total: sum(intervals.map(({ total }) => total)),
      errors: [...errors].filter(([, count]) => count > 0).sort((a, b) => b[1] - a[1]),
      p999Us: bound ?? null,
      overflow: bound === null,
    };
  }
}
