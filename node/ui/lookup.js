// The key lookup: which members hold a key, and which versions they have.

import { bucketsInUse } from './buckets.js';
import { formatList, formatName, toNumber, formatBytes, formatDuration, formatZone } from './cluster.js';
import { $, element, setText } from './dom.js';

/** The number of other buckets that are offered when a key is not found. */
const SUGGESTIONS_MAX = 8;

const form = document.querySelector('form');
/** The last query, which a refresh repeats. @type {?object} */
let query = null;
let lastRequestId = 0;
let receivedAt = 0;
/** The versions on display, oldest first. @type {object[]} */
let versions = [];
let memberStates = '';
let hiddenValuesNote = '';

/** @param {number} index @returns {string} */
const versionLetter = (index) => String.fromCharCode(65 + index);

/** @param {(partition: number) => void} onPartition receives the partition of each submitted key */
export function initLookup(onPartition) {
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    const { bucket, key, hex, everywhere } = form.elements;
    const keyField = hex.checked ? { key_hex: key.value.replace(/\s/g, '') } : { key: key.value };
    query = { bucket: bucket.value || 'default', ...keyField, everywhere: everywhere.checked };
    const partition = await lookUp();
    if (partition !== undefined) onPartition(partition);
    $('lookup-result').scrollIntoView({ block: 'nearest' });
  });
  $('lookup-age').lastElementChild.addEventListener('click', lookUp);
}

/** Fills in the form and submits it. @param {string} bucket @param {string} key @param {boolean} isHex */
export function lookUpKey(bucket, key, isHex) {
  form.elements.bucket.value = bucket;
  form.elements.key.value = key;
  form.elements.hex.checked = isHex;
  form.elements.key.focus();
  form.requestSubmit();
}

/** Repeats the last lookup if a member's state has changed. @param {object} cluster */
export function refreshLookup({ members, overview }) {
  hiddenValuesNote = overview.tls
    ? 'Values are hidden while TLS is on, because this page has no login. Use dynamoctl get.'
    : 'Values are hidden because ui.mode is "read". ' +
      'Set it to "values" in the node configuration, or use dynamoctl get.';
  if (overview.mode !== 'read') hiddenValuesNote = '';
  const states = members.map(({ state }) => state).join();
  if (query && states !== memberStates) lookUp();
  memberStates = states;
}

/** @returns {Promise<number | undefined>} the key's partition, unless the lookup failed or was superseded */
async function lookUp() {
  lastRequestId += 1;
  const requestId = lastRequestId;
  let [result, error] = [{ copies: [] }, ''];
  try {
    const signal = AbortSignal.timeout(10_000);
    const response = await fetch('ui/v1/key', { method: 'POST', body: JSON.stringify(query), signal });
    if (response.ok) result = await response.json();
    else error = `The lookup failed: ${await response.text()}`;
  } catch {
    error = 'The lookup failed: the node is not responding.';
  }
  if (requestId !== lastRequestId) return undefined;
  receivedAt = Date.now();
  render(result.copies, error);
  return result.partition;
}

/** @param {object} replica @param {string} dot of a version @returns {'has' | 'missing' | 'superseded'} */
function versionState({ versions: stored, replaced = [] }, dot) {
  if (stored.some((version) => version.dot === dot)) return 'has';
  return replaced.includes(dot) ? 'superseded' : 'missing';
}

/** @param {object[]} replicas @param {string} error */
function render(replicas, error) {
  const byDot = new Map(
    replicas.flatMap((replica) => replica.versions ?? []).map((version) => [version.dot, version]),
  );
  versions = [...byDot.values()].sort((a, b) => toNumber(b.age_ms) - toNumber(a.age_ms));
  const row = (tag, cells) => element('tr', ...cells.map((cell) => element(tag, ...[cell].flat())));

  $('lookup-result').hidden = false;
  setText($('summary'), error || summarize(replicas));
  const headings = versions.map(({ bytes, deleted }, index) => [
    element('b', `Version ${versionLetter(index)}`),
    ` ${deleted ? 'deleted or expired' : formatBytes(bytes)}, written `,
    element('time'),
  ]);
  const rows = replicas.map((replica) => {
    const cells = versions.map(({ dot }, index) => {
      const state = replica.versions ? versionState(replica, dot) : '–';
      if (state === 'has') return element('span.chip', versionLetter(index));
      return state === 'missing' ? element('span.chip.gap', `missing ${versionLetter(index)}`) : state;
    });
    return row('td', [[formatName(replica.member), ' ', element('small', describeRole(replica))], ...cells]);
  });
  $('replicas').replaceChildren(
    ...(versions.length > 0 ? [row('th', ['Member', ...headings]), ...rows] : []),
  );
  const values = versions.flatMap(({ text, hex }, index) => {
    const value = text ?? (hex && `hex ${hex}`);
    return value === undefined
      ? []
      : [element('dt', versionLetter(index)), element('dd', element('pre', value))];
  });
  $('values').replaceChildren(...values);
  setText($('values-hidden'), versions.some(({ deleted }) => !deleted) ? hiddenValuesNote : '');
  suggestBuckets(!error && versions.length === 0);
  renderLookupAge();
}

/** Offers to repeat the lookup in other buckets. @param {boolean} isAbsent */
function suggestBuckets(isAbsent) {
  const others = isAbsent ? bucketsInUse().filter((bucket) => bucket !== query.bucket) : [];
  const buttons = others.slice(0, SUGGESTIONS_MAX).map((bucket) => {
    const button = element('button', formatName(bucket));
    button.addEventListener('click', () => {
      form.elements.bucket.value = bucket;
      form.requestSubmit();
    });
    return button;
  });
  $('suggestions').hidden = buttons.length === 0;
  $('suggestions').replaceChildren('Try another bucket:', ...buttons);
}

/** Advances the age of the result and of its versions. Call every second. */
export function renderLookupAge() {
  if (!receivedAt) return;
  const elapsed = Date.now() - receivedAt;
  setText($('lookup-age').firstElementChild, `Looked up ${formatDuration(elapsed)} ago.`);
  $('replicas')
    .querySelectorAll('time')
    .forEach((time, index) => {
      setText(time, `${formatDuration(toNumber(versions[index].age_ms) + elapsed)} ago`);
    });
}

/** @param {object} replica @returns {string} */
function describeRole({ role, hint_for: owner, error, zone = '' }) {
  if (error) return `no response: ${error}`;
  if (role === 'hint') return `hint for ${formatName(owner)}`;
  return role === 'stray' ? 'stray replica' : formatZone(zone);
}

/** @param {object[]} replicas @returns {string} a summary of the table */
function summarize(replicas) {
  const names = (subset) => formatList(subset.map(({ member }) => formatName(member)));
  const primaries = replicas.filter((replica) => replica.role === 'primary' && replica.versions);
  const isStale = (replica) => versions.some(({ dot }) => versionState(replica, dot) === 'missing');
  const stale = primaries.filter(isStale);
  const failed = replicas.filter(({ error }) => error);
  const sentences = [];
  if (versions.length === 0) {
    const bucket = `bucket "${formatName(query.bucket)}"`;
    if (primaries.length === 0) sentences.push(`Cannot tell whether the key is in ${bucket}.`);
    else sentences.push(`Key not found in ${bucket}. The bucket and the key must both match exactly.`);
  } else if (stale.length > 0) {
    sentences.push(`Read repair or anti-entropy will bring ${names(stale)} up to date.`);
  } else if (primaries.length > 1) {
    sentences.push(`All ${primaries.length} responding replicas agree.`);
  } else {
    sentences.push(primaries.length === 1 ? 'One primary responded.' : 'No primary responded.');
  }
  if (primaries.some((replica) => replica.versions.length > 1)) {
    sentences.push("The key has concurrent versions; reads apply the bucket's conflict rule.");
  }
  if (failed.length > 0) sentences.push(`No response from ${names(failed)}.`);
  return sentences.join(' ');
}
