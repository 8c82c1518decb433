// The usage page: the caller's buckets, with their usage beside each limit. The token stays in memory.

import { formatBytes, formatRate } from '../cluster.js';
import { $, element, setText, syncChildren } from '../dom.js';

const REFRESH_MS = 5000;

const perSecond = (rate) => `${formatRate(rate)}/s`;

const COLUMNS = {
  Bucket: ({ id }) => id,
  Quota: ({ quota }) => (quota ? `${formatBytes(quota.used_bytes)} of ${formatBytes(quota.bytes)}` : 'none'),
  'Rate limit': ({ requests_per_second: rate, rate_limit: limit }) =>
    limit ? `${perSecond(rate)} of ${perSecond(limit)}` : 'none',
  Rejected: ({ rejected }) =>
    Object.entries(rejected)
      .map(([reason, rate]) => `${reason} ${perSecond(rate)}`)
      .join(', ') || 'none',
};

let lastRequestId = 0;
let timer;

/** Reloads the table periodically, until the node rejects the credentials. @param {string} token */
async function load(token) {
  clearTimeout(timer);
  lastRequestId += 1;
  const requestId = lastRequestId;
  let [usage, error, isDenied] = [{}, null, false];
  try {
    const headers = token ? { authorization: `Bearer ${token}` } : {};
    const response = await fetch('../v1/usage', { headers, signal: AbortSignal.timeout(REFRESH_MS) });
    isDenied = [401, 403].includes(response.status);
    if (response.ok) usage = await response.json();
    else error = await response.text();
  } catch (cause) {
    error = cause.message;
  }
  if (requestId !== lastRequestId) return;
  const buckets = Object.entries(usage).map(([id, bucket]) => ({ ...bucket, id }));
  const note = buckets.length > 0 ? '' : 'None of the buckets that you may read or administer has limits.';
  setText($('status'), error === null ? note : `Cannot load the usage: ${error}`);
  render(buckets);
  if (!isDenied) timer = setTimeout(load, REFRESH_MS, token);
}

/** @param {object[]} buckets */
function render(buckets) {
  $('buckets').hidden = buckets.length === 0;
  const create = () => {
    const row = element('tr');
    for (const label of Object.keys(COLUMNS)) row.appendChild(element('td')).dataset.label = label;
    return row;
  };
  syncChildren($('bucket-rows'), buckets, create, (row, bucket) => {
    Object.values(COLUMNS).forEach((value, column) => setText(row.children[column], value(bucket)));
    const [, quota, rate] = row.children;
    quota.classList.toggle('reached', Number(bucket.quota?.used_bytes) >= bucket.quota?.bytes);
    rate.classList.toggle('reached', bucket.requests_per_second >= (bucket.rate_limit ?? Infinity));
  });
}

for (const label of Object.keys(COLUMNS)) $('bucket-columns').append(element('th', label));
$('login').addEventListener('submit', (event) => {
  event.preventDefault();
  load($('token').value.trim());
});
