// The bucket table: policies, limits, and key counts from the node's cache.

import {
  formatCount,
  formatName,
  formatRate,
  pluralize,
  formatBytes,
  formatDuration,
  sum,
} from './cluster.js';
import { $, element, setText, syncChildren } from './dom.js';

const REFRESH_MS = 10_000;
/** Below this number of records on all members, opening the page starts a count. */
const AUTO_COUNT_RECORDS = 100_000;

/** @param {number | string} ms @returns {string} the exact duration, in the largest unit that divides it */
function formatTtl(ms) {
  const units = [
    [86400e3, 'd'],
    [3600e3, 'h'],
    [60e3, 'min'],
    [1000, 's'],
    [1, 'ms'],
  ];
  const [unit, label] = units.find(([length]) => ms % length === 0);
  return `${formatCount(ms / unit)} ${label}`;
}

/** The length at which `ui/v1/top` cuts off its list of buckets. */
const RATES_MAX = 100;
/** The buckets of `ui/v1/top`. @type {?object[]} */
let rates = null;

/** @param {object} bucket @returns {number | undefined} its requests per second, if they are known */
const rateOf = ({ name }) =>
  rates?.find(({ bucket }) => bucket === name)?.requests_per_second ??
  (rates?.length < RATES_MAX ? 0 : undefined);

/** @returns {string} `61 MiB of 100 MiB (61%)`, or only the limit if the usage is unknown */
function formatUsage(used, limit, format) {
  if (!limit) return 'none';
  if (used === undefined) return format(limit);
  return `${format(used)} of ${format(limit)} (${Math.floor((100 * used) / limit)}%)`;
}

const COLUMNS = {
  'Conflict rule': (bucket) => bucket.conflict + (bucket.has_policy ? '' : ' (default)'),
  'N/R/W': (bucket) => bucket.quorum?.join('/') ?? 'invalid',
  TTL: (bucket) => (bucket.ttl_ms ? formatTtl(bucket.ttl_ms) : 'none'),
  'Read repair': (bucket) => bucket.read_repair,
  Keys: (bucket) => formatCount(bucket.keys),
  Deleted: (bucket) => formatCount(bucket.deleted),
  Size: (bucket) => formatBytes(bucket.bytes),
  Quota: ({ quota }) => formatUsage(quota?.used_bytes, quota?.bytes, formatBytes),
  'Rate limit': (bucket) => formatUsage(rateOf(bucket), bucket.rate_limit, (rate) => `${formatRate(rate)}/s`),
};

/** The last response of `ui/v1/buckets`. @type {?object} */
let listing = null;
let receivedAt = 0;
let nextRequestAt = 0;
let lastRequestId = 0;
let requestError = '';
let isTlsEnabled = false;

/** @returns {string[]} the listed buckets, except those that were counted as empty */
export const bucketsInUse = () =>
  (listing?.buckets ?? []).filter(({ keys }) => keys !== 0).map((bucket) => bucket.name);

/** Updates the rates beside the rate limits. @param {?object[]} buckets from `ui/v1/top` */
export function showRates(buckets) {
  rates = buckets;
  if (listing?.buckets.some((bucket) => bucket.rate_limit)) renderTable();
}

/** Reloads the table if it is due. Call after each poll of the cluster. @param {object} overview */
export function refreshBuckets(overview) {
  isTlsEnabled = Boolean(overview.tls);
  $('bucket-list').hidden = isTlsEnabled;
  if (!isTlsEnabled && Date.now() >= nextRequestAt) {
    const isSmall = sum(overview.answers.map((status) => Number(status.keys_estimate))) < AUTO_COUNT_RECORDS;
    loadBuckets(isSmall && lastRequestId === 0 ? 'POST' : 'GET');
  }
  renderCountStatus();
}

/** @param {'GET' | 'POST'} method POST starts a count */
async function loadBuckets(method) {
  lastRequestId += 1;
  const requestId = lastRequestId;
  nextRequestAt = Date.now() + REFRESH_MS;
  let [body, error] = [null, ''];
  try {
    const response = await fetch('ui/v1/buckets', { method, signal: AbortSignal.timeout(REFRESH_MS) });
    if (response.ok) body = await response.json();
    else error = await response.text();
  } catch {
    error = 'the node is not responding';
  }
  if (requestId !== lastRequestId) return;
  requestError = error;
  if (body) {
    [listing, receivedAt] = [body, Date.now()];
    if (body.counting_percent !== undefined) nextRequestAt = 0;
    renderTable();
  }
  renderCountStatus();
}

function renderTable() {
  const buckets = listing.buckets.map((bucket) => ({ ...bucket, id: bucket.name }));
  const create = ({ id }) => {
    const button = element('button', formatName(id));
    button.addEventListener('click', () => {
      const { bucket, key } = document.querySelector('form').elements;
      bucket.value = id;
      key.focus();
    });
    const row = element('tr', element('td', button));
    for (const label of Object.keys(COLUMNS)) row.appendChild(element('td')).dataset.label = label;
    return row;
  };
  syncChildren($('bucket-rows'), buckets, create, (row, bucket) => {
    Object.values(COLUMNS).forEach((value, column) => setText(row.children[column + 1], value(bucket)));
    const [quota, rate] = [...row.children].slice(-2);
    quota.classList.toggle('reached', Number(bucket.quota?.used_bytes) >= bucket.quota?.bytes);
    rate.classList.toggle('reached', rateOf(bucket) >= bucket.rate_limit);
  });
  syncChildren(
    $('bucket-names'),
    buckets,
    ({ id }) => new Option(id),
    () => {},
  );
}

/** Shows the age and completeness of the counts. Call every second. */
export function renderCountStatus() {
  const [text, button] = $('count-status').children;
  button.hidden = isTlsEnabled;
  if (isTlsEnabled) {
    const remedy = 'Open /ui/usage/ on the client port, or use dynamoctl bucket list.';
    setText(text, `Buckets are hidden while TLS is on, because this page has no login. ${remedy}`);
    return;
  }
  const {
    count: lastCount,
    counting_percent: percent,
    pause_ms: pauseMs = 0,
    omitted,
    error,
  } = listing ?? {};
  const elapsed = Date.now() - receivedAt;
  const sentences = [
    lastCount && `Counted ${formatDuration(lastCount.age_ms + elapsed)} ago.`,
    listing && !lastCount && 'Not counted yet. Buckets without a policy appear after a count.',
    lastCount?.partitions_missing > 0 &&
      `The counts are too low: ${pluralize(lastCount.partitions_missing, 'partition')} could not be read.`,
    percent !== undefined && `Counting: ${percent}%.`,
    error && `The last count failed: ${error}.`,
    requestError && `Cannot load the buckets: ${requestError}.`,
    omitted > 0 && `${pluralize(omitted, 'more bucket is', 'more buckets are')} not shown.`,
  ];
  setText(text, sentences.filter(Boolean).join(' '));
  button.disabled = percent !== undefined || pauseMs > elapsed;
  setText(
    button,
    pauseMs > elapsed ? `Count again in ${formatDuration(pauseMs - elapsed + 999)}` : 'Count keys',
  );
}

for (const label of ['Bucket', ...Object.keys(COLUMNS)]) $('bucket-columns').append(element('th', label));
$('count-status').lastElementChild.addEventListener('click', () => loadBuckets('POST'));
