// The busiest buckets, clients and keys, and the slowest disks. Keys and client names only become text.

import { showRates } from './buckets.js';
import { formatBytes, formatLatency, formatList, formatName, formatRate } from './cluster.js';
import { $, element, setText, syncChildren } from './dom.js';
import { lookUpKey } from './lookup.js';

const TIMEOUT_MS = 10_000;
const ROWS_MAX = 10;
/** Below this many requests per second, a key may have been sampled only once. */
const HOT_RATE_MIN = 1;

const RATE = { 'Requests/s': (entry) => formatRate(entry.requests_per_second) };
/** The tables, by their field in `ui/v1/top`: the title, the text if there are no rows, and the columns. */
const TABLES = {
  buckets: [
    'Busiest buckets',
    'No requests.',
    {
      ...RATE,
      'Writes/s': (bucket) => formatRate(bucket.writes_per_second),
      'Errors/s': (bucket) => formatRate(bucket.errors_per_second),
      'Data/s': (bucket) => formatBytes(Math.round(bucket.bytes_per_second)),
      'Mean latency': (bucket) => formatLatency(bucket.latency_mean_us),
      Queued: (bucket) => formatLatency(bucket.queue_mean_us),
    },
  ],
  rejected: ['Rejected requests', 'None.', { Reason: ({ reason }) => reason, ...RATE }],
  hot_keys: ['Busiest keys', 'No key is busy.', RATE],
  large_keys: ['Largest keys', 'No recent values.', { Size: (key) => formatBytes(key.value_bytes) }],
  sibling_keys: ['Most siblings', 'No read returned siblings.', { Siblings: (key) => `${key.siblings}` }],
  clients: ['Busiest clients', 'No requests were sampled.', RATE],
  nodes: [
    'Slowest disks',
    'No recent writes.',
    {
      ...RATE,
      'Mean write': (node) => formatLatency(node.disk_write_mean_us || null),
      'Slowest write': (node) => formatLatency(node.disk_write_max_us || null),
    },
  ],
};

let isLoading = false;

/** Reloads the tables. Call after each poll of the cluster. @param {object} overview */
export async function refreshTop({ tls, mode }) {
  let note = mode === 'read' ? 'Keys are shown as hashes because ui.mode is "read".' : '';
  if (tls) note = 'Keys, buckets and clients are hidden while TLS is on, because this page has no login.';
  setText($('top-hidden'), note && `${note} Use dynamoctl top.`);
  if (isLoading) return;
  isLoading = true;
  const request = fetch('ui/v1/top', { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const response = await request.catch(() => null);
  const top = response?.ok ? await response.json().catch(() => null) : null;
  isLoading = false;
  $('top-tables').hidden = !top;
  showRates(top?.buckets);
  if (top) {
    render(top, tls);
  } else {
    setText($('top-missing'), 'Cannot load the figures: the node is not responding.');
  }
}

/** @param {object} top the response of `ui/v1/top` @param {boolean} [tls] */
function render(top, tls) {
  const missing = top.missing.map(({ member, error }) => `${formatName(member)} (${error})`);
  setText($('top-missing'), missing.length > 0 ? `Incomplete: no figures from ${formatList(missing)}.` : '');
  const writing = top.nodes.filter((node) => node.disk_write_max_us > 0);
  const lists = {
    ...top,
    nodes: writing.sort((a, b) => b.disk_write_mean_us - a.disk_write_mean_us),
    hot_keys: top.hot_keys.filter((key) => key.requests_per_second >= HOT_RATE_MIN),
  };
  for (const [field, [, , columns]] of Object.entries(TABLES)) {
    const entries = tls && field.endsWith('_keys') ? undefined : lists[field]?.slice(0, ROWS_MAX);
    const table = $(`top-${field}`);
    table.hidden = !entries;
    table.tFoot.hidden = entries?.length > 0;
    const rows = (entries ?? []).map((entry) => {
      const { member, client, bucket, hash, key, key_hex: hex, reason } = entry;
      return { ...entry, id: JSON.stringify([member, client, bucket, hash, key, hex, reason]) };
    });
    const create = (entry) => {
      const name = entry.member ?? entry.client ?? entry.bucket ?? 'all buckets';
      const row = element('tr', element('td', ...(entry.hash ? describeKey(entry) : [formatName(name)])));
      for (const label of Object.keys(columns)) row.appendChild(element('td')).dataset.label = label;
      return row;
    };
    syncChildren(table.tBodies[0], rows, create, (row, entry) => {
      Object.values(columns).forEach((value, column) => setText(row.children[column + 1], value(entry)));
    });
  }
}

/** @param {object} entry @returns {HTMLElement[]} the key or its hash, and a line of details */
function describeKey({ bucket, hash, key, key_hex: hex, truncated }) {
  const shown = key ?? hex;
  const details = [bucket, shown ? hash : 'hash', hex && 'binary', truncated && 'truncated'];
  const name = element(shown && !truncated ? 'button.key' : 'span.key', shown ?? hash);
  if (shown) name.title = shown;
  if (shown && !truncated) name.addEventListener('click', () => lookUpKey(bucket, shown, Boolean(hex)));
  return [name, element('small', details.filter(Boolean).join(' · '))];
}

for (const [field, [title, emptyText, columns]] of Object.entries(TABLES)) {
  const labels = Object.keys(columns).map((label) => element('th', label));
  const emptyCell = element('td', element('small', emptyText));
  emptyCell.colSpan = labels.length + 1;
  const head = element('thead', element('tr', element('th', element('h3', title)), ...labels));
  const table = element('table', head, element('tbody'), element('tfoot', element('tr', emptyCell)));
  table.id = `top-${field}`;
  $('top-tables').append(table);
}
