// Polls the node, and renders the headline, the ring, the request figures, the tiles and the member table.

import { refreshBuckets, renderCountStatus } from './buckets.js';
import {
  WORST_FIRST,
  analyze,
  formatCount,
  formatLatency,
  formatList,
  formatName,
  formatRate,
  toNumber,
  pluralize,
  formatBytes,
  formatDuration,
  groupNames,
  sum,
  formatZone,
} from './cluster.js';
import { $, element, setText, syncChildren } from './dom.js';
import { initLookup, refreshLookup, renderLookupAge } from './lookup.js';
import { renderRegions } from './regions.js';
import { Ring, svgElement, zoneColorClass } from './ring.js';
import { refreshTop } from './top.js';
import { Traffic } from './traffic.js';

const POLL_MS = 2000;
/** The time span of the tiles' charts. */
const HISTORY_MS = 600_000;
/** With more members than this, the healthy ones collapse into one row per zone. */
const EXPANDED_MEMBERS_MAX = 12;

/** @type {?ReturnType<typeof analyze>} */
let cluster = null;
/** The time of the last response; 0 before the first. */
let receivedAt = 0;
let failures = 0;
let isOtherCluster = false;
let timer = 0;
/** The user's selections. */
const view = { pinned: null, hovered: null, highlighted: [], tile: '', expanded: new Set(), filter: '' };
/** @type {{at: number, get: ?number, put: ?number, hints: number}[]} */
let samples = [];

const traffic = new Traffic();

// --- Polling

async function poll() {
  clearTimeout(timer);
  if (document.hidden) return;
  const started = Date.now();
  const options = { cache: 'no-store', signal: AbortSignal.timeout(3000) };
  const request = fetch('ui/v1/cluster', options).then((response) => (response.ok ? response.json() : null));
  const overview = await request.catch(() => null);
  failures = overview ? 0 : failures + 1;
  clearTimeout(timer);
  timer = setTimeout(poll, Math.max(200, started + POLL_MS / (overview ? 1 : 2) - Date.now()));
  const clusterId = cluster?.overview.cluster;
  if (overview) isOtherCluster = Boolean(clusterId && overview.cluster) && overview.cluster !== clusterId;
  if (overview && !isOtherCluster) render(overview);
  renderHeadline();
}

/** @param {object} overview */
function render(overview) {
  const start = performance.now();
  cluster = analyze(overview);
  receivedAt = Date.now();
  $('main').hidden = !overview.ring;
  $('navigation').hidden = !overview.ring;
  setText($('footer').firstElementChild, overview.cluster ?? '–');
  $('backups').hidden = !overview.backups;
  setText($('backups'), (overview.backups ?? []).map(formatBackup).join(' '));
  if (overview.ring) {
    const maxOf = (field) => Math.max(0, ...overview.answers.map((status) => toNumber(status[field])));
    samples.push({
      at: receivedAt,
      get: maxOf('get_p99_us'),
      put: maxOf('put_p99_us'),
      hints: cluster.hints,
    });
    samples = samples.filter(({ at }) => at > receivedAt - HISTORY_MS);
    ring.render(cluster);
    renderCaption();
    renderPartition();
    renderTiles();
    renderRegions(overview.regions);
    renderMembers();
    traffic.record(cluster.members, receivedAt);
    renderTraffic();
    refreshTop(overview);
    refreshBuckets(overview);
    refreshLookup(cluster);
  }
  performance.clearMeasures('update');
  performance.measure('update', { start });
}

// --- The headline

function formatBackup({ activity, percent, bytes, bytes_per_s: rate, remaining_ms: ms }) {
  const pace = ms === undefined ? '' : ` at ${formatBytes(rate)}/s, ${formatDuration(ms)} left`;
  return `Now ${activity}: ${percent}%, ${formatBytes(bytes)}${pace}.`;
}

function renderHeadline() {
  const isDisconnected = isOtherCluster || failures > 1;
  document.documentElement.classList.toggle('stale', isDisconnected);
  if (!isDisconnected && !cluster) return;
  const { state, title, detail, command = '' } = isDisconnected ? disconnectedHeadline() : cluster.headline;
  $('status-icon').className = `icon ${state}`;
  setText($('headline'), title);
  $('headline').classList.toggle('long', title.length > 60);
  setText($('detail'), detail);
  $('command').hidden = !command;
  setText($('command').firstElementChild, command);
  document.title = `${{ up: '●', starting: '◐', disputed: '▲', down: '✕', unknown: '○' }[state]} ${title}`;
  renderAge();

  // Link to other members' pages only if this page was loaded from a member's own address.
  const isCurrentHost = ({ http }) => http === location.host;
  const canLink = isDisconnected && cluster?.members.some(isCurrentHost);
  const others = canLink
    ? cluster.members.filter((member) => member.state === 'up' && !isCurrentHost(member))
    : [];
  const links = others.slice(0, 6).map(({ id, http }) => {
    const link = element('a', formatName(id));
    link.href = `http://${http}/`;
    return link;
  });
  $('member-links').hidden = links.length === 0;
  $('member-links').replaceChildren('Or open this page on', ...links);
}

/** Returns the headline to show while no member of this cluster responds. */
function disconnectedHeadline() {
  const state = 'unknown';
  if (isOtherCluster) {
    const detail = 'Reload the page to see that cluster.';
    return { state, title: 'This address now belongs to another cluster.', detail };
  }
  const { members = [], overview } = cluster ?? {};
  const { port, pathname } = location;
  // pod.service.namespace.svc:port
  const address = /^[\w-]+\.([\w-]+)\.([\w-]+)\.svc[\w.-]*:(\d+)$/.exec(members[0]?.http);
  let command = '';
  if (address) {
    command = `kubectl -n ${address[2]} port-forward service/${address[1]} ${port || 80}:${address[3]}`;
  }
  if (pathname.includes('/proxy/')) command = `kubectl proxy --port=${port}`;
  const title = `${formatName(members[overview?.seen_by]?.id ?? 'The node')} is not responding.`;
  const detail = 'The page resumes automatically when any member responds at this address.';
  return { state, title, detail, command };
}

/** Shows the source and age of the displayed data. */
function renderAge() {
  if (!cluster) return;
  const { overview, members } = cluster;
  const source = members[overview.seen_by];
  const prefix =
    source && overview.ring ? `ring ${overview.ring.epoch}, seen by ${formatName(source.id)}, ` : '';
  const seconds = Math.floor((Date.now() - receivedAt) / 1000);
  const isStale = document.documentElement.classList.contains('stale');
  const time = `as of ${new Date(receivedAt).toLocaleTimeString('en-GB')}`;
  setText($('data-age'), isStale ? time : prefix + (seconds ? `${seconds} s ago` : 'now'));
}

// --- The ring and its caption

const ring = new Ring($('ring'), {
  onPartition(partition, isPinned) {
    if (isPinned) view.pinned = partition === view.pinned ? null : partition;
    view.hovered = isPinned ? null : partition;
    renderPartition();
    if (isPinned) checkPartition();
  },
  onMember: (index) => highlight(index === null ? [] : [cluster.members[index]]),
});

/** Highlights members on the ring and in the table. @param {object[]} subset */
function highlight(subset) {
  const indexes = subset.map(({ index }) => index);
  if (indexes.join() === view.highlighted.join()) return;
  view.highlighted = indexes;
  applyHighlight();
}

/**
 * Highlights members while an element is hovered or focused.
 * @param {HTMLElement} node @param {() => object[]} getMembers
 */
function highlightOnHover(node, getMembers) {
  for (const type of ['pointerenter', 'focusin']) node.addEventListener(type, () => highlight(getMembers()));
  for (const type of ['pointerleave', 'focusout']) node.addEventListener(type, () => highlight([]));
}

function applyHighlight() {
  const highlighted = new Set(view.highlighted);
  ring.highlight(highlighted);
  for (const row of document.querySelectorAll('#members tr[data-member]')) {
    row.classList.toggle('highlighted', highlighted.has(Number(row.dataset.member)));
  }
}

function renderPartition() {
  if (!cluster?.partitions) return;
  const selected = view.hovered ?? view.pinned;
  // The default is a partition with the fewest reachable replicas, because it explains the headline.
  const partition = selected ?? ring.worstPartition;
  ring.select(partition);
  const [title, primaryList, repair] = $('partition').children;
  setText(title, `${selected === null ? 'For example, partition' : 'Partition'} ${partition}`);
  const create = () => element('li', element('i'), element('span'), element('span'));
  syncChildren(
    primaryList,
    ring.primariesOf(partition),
    create,
    ({ children: [icon, label, location] }, member) => {
      icon.className = `icon ${zoneColorClass(member.zone)} ${member.state}`;
      setText(label, formatName(member.id));
      setText(
        location,
        [formatZone(cluster.zones[member.zone].name), member.stateLabel].filter(Boolean).join(', '),
      );
    },
  );
  repair.hidden = selected === null;
  setText(repair.firstElementChild, `dynamoctl repair ${partition}`);
}

/** Compares (GET) or repairs (POST) the pinned partition's replicas. @param {string} [method] */
async function checkPartition(method) {
  const { pinned } = view;
  const [text, button] = $('merkle-status').children;
  button.hidden = pinned === null || cluster.overview.mode !== 'write';
  setText(text, '');
  if (pinned === null) return;
  const response = await fetch(`ui/v1/partition/${pinned}`, { method }).catch(() => null);
  if (response && pinned === view.pinned) setText(text, await response.text());
}

/** Explains the diagram to readers who are new to consistent hashing. */
function renderCaption() {
  const { factor, partitions, zones, overview } = cluster;
  const { read, write } = overview.ring;
  const replicas = pluralize(factor, 'replica');
  const spread = zones.length > 1 ? `, in ${Math.min(factor, zones.length)} zones` : '';
  setText($('ring-title'), `Every key has ${replicas}${spread}`);
  const tracksNote = ring.hasTrackPerZone
    ? 'Each circle is a zone with one replica of every partition, so every key survives the loss of a zone.'
    : '';
  const quorums = `By default, a write waits for ${pluralize(write, 'replica')} and a read for ${read}.`;
  const hashing = `Consistent hashing assigns each key to one of ${formatCount(partitions)} partitions.`;
  setText($('ring-caption'), `${hashing} ${tracksNote} ${quorums}`);
  let statusNote = overview.change ? 'Partitions with a pale center are moving to other members.' : '';
  if (ring.minReachable < factor) {
    const scope = ring.isUniform ? '' : ' in some partitions';
    statusNote = `Reachable now: ${ring.minReachable} of ${replicas}${scope}.`;
  }
  setText($('ring-status'), statusNote);
}

// --- Request figures

function renderTraffic() {
  const summary = traffic.summary();
  const { ms, rate, total = 0, errors = [], p999Us = null, overflow } = summary ?? {};
  const show = (id, value, note) => {
    setText($(id).querySelector('b'), value);
    setText($(id).lastElementChild, note);
  };
  const failed = sum(errors.map(([, occurrences]) => occurrences));
  const reasons = formatList(errors.map(([reason, occurrences]) => `${formatCount(occurrences)} ${reason}`));
  show(
    'rate',
    summary ? formatRate(rate) : '–',
    summary ? `${pluralize(total, 'request')} in ${formatDuration(ms)}.` : '',
  );
  // Never round up to 100% while some requests succeed.
  const percent = failed < total ? Math.min(99, (100 * failed) / total) : 100;
  show('errors', total ? `${formatRate(percent)}%` : '–', reasons && `${reasons}.`);
  const bound = p999Us === null ? '–' : `≤ ${formatCount(p999Us / 1000)} ms`;
  const isSparse = total > 0 && total < 1000;
  show('p999', overflow ? '> 10 s' : bound, isSparse ? 'Under 1,000 requests: this is the slowest one.' : '');

  const unreported = cluster.members.filter(
    ({ replicaCount, status }) => replicaCount > 0 && !status?.requests,
  );
  const names = formatList(unreported.map(({ id }) => formatName(id)));
  const coverage = summary ? 'Measured while this page is open, over at most the last minute.' : 'Measuring…';
  setText($('coverage'), coverage + (names && ` No current figures from ${names}.`));
}

// --- Tiles

/**
 * @param {string} id @param {string} label @param {string} value @param {string} unit @param {string} note
 * @param {string[]} [series] the history fields to chart @param {number} [progress] from 0 to 1
 */
function renderTile(id, label, value, unit, note, series = [], progress = undefined) {
  const node = document.querySelector(`[data-tile=${id}]`);
  const [labelNode, valueNode, progressBar, chart, noteNode] = node.children;
  setText(labelNode, label);
  setText(valueNode.firstChild, value);
  setText(valueNode.lastChild, unit);
  setText(noteNode, note);
  progressBar.hidden = progress === undefined;
  progressBar.value = progress ?? 0;
  node.setAttribute('aria-pressed', String(view.tile === id));
  const maxValue = Math.max(0, ...series.flatMap((field) => samples.map((sample) => sample[field])));
  const start = samples[0].at;
  chart.toggleAttribute('hidden', maxValue === 0 || samples.length < 3);
  chart.setAttribute('viewBox', `0 ${-maxValue} ${receivedAt - start} ${maxValue}`);
  const points = (field) => samples.map((sample) => `${sample.at - start} ${-sample[field]}`).join('L');
  chart.replaceChildren(
    ...series.map((field) => svgElement('path', { class: field, d: `M${points(field)}` })),
  );
}

function renderTiles() {
  const { hints, members, zones, overview, joins, pulls, pulled, remainingMs } = cluster;
  const { ring: base, change, answers } = overview;
  const describe = (subset) => formatList(groupNames(subset, zones));

  const before = samples.find(({ at }) => at > receivedAt - 15_000).hints;
  const trend = ['falling', '', 'rising'][Math.sign(hints - before) + 1];
  const hintTargets = describe(members.filter(({ pendingHints }) => pendingHints > 0));
  if (hintTargets) {
    const note = `Writes that fallback nodes hold for ${hintTargets}: ${formatBytes(cluster.hintBytes)}.`;
    renderTile('hints', 'Hints', formatCount(hints), trend, note, ['hints']);
  } else if (members.filter(({ replicaCount }) => replicaCount > 0).length <= base.factor) {
    const note =
      'Every member is a replica of every partition, so there is no fallback node. ' +
      'A member that misses writes catches up through anti-entropy.';
    renderTile('hints', 'Hints', 'not used', '', note);
  } else {
    const note = 'While a member is down, fallback nodes store its writes as hints and deliver them later.';
    renderTile('hints', 'Hints', '0', trend, note, ['hints']);
  }

  if (change) {
    const done = pulls ? `${pulled} of ${pulls}` : change.step;
    const remaining = remainingMs ? `${formatDuration(remainingMs)} left` : '';
    const volume = `: ${formatBytes(cluster.pulledBytes)} at ${formatBytes(cluster.pulledBytesPerS)}/s`;
    const note = `Partitions copied to ${describe(joins) || 'other members'}${cluster.pulledBytes ? volume : ''}.`;
    const progress = pulls ? pulled / pulls : undefined;
    renderTile('change', `Ring ${base.epoch} to ${change.epoch}`, done, remaining, note, [], progress);
  } else {
    const idle = 'When members join or leave, partitions move while reads and writes continue.';
    renderTile('change', 'Rebalancing', 'none', '', idle);
  }

  const overdue = sum(answers.map(({ exchanges }) => exchanges?.overdue ?? 0));
  const antiEntropyNote = overdue
    ? `${pluralize(overdue, 'exchange is', 'exchanges are')} overdue.`
    : 'Members continuously compare their replicas and repair differences.';
  const oldest = membersOfTile('anti-entropy')[0]?.status.exchanges.oldest_ms;
  renderTile(
    'anti-entropy',
    'Last anti-entropy',
    formatDuration(oldest),
    oldest === undefined ? '' : 'ago or less',
    antiEntropyNote,
  );

  const slowest = describe(membersOfTile('latency').slice(0, 1));
  const note = `The highest of any member in the last minute.${slowest && ` Slowest puts: ${slowest}.`}`;
  const { get, put } = samples.at(-1);
  const unit = `get, ${formatLatency(put || null)} put`;
  renderTile('latency', 'Latency, p99', formatLatency(get || null), unit, note, ['get', 'put']);
}

// --- Members

const COLUMNS = {
  Partitions: ({ replicaCount }) => (replicaCount > 0 ? formatCount(replicaCount) : '–'),
  'Storage engine': ({ status }) => formatBytes(status?.data_bytes),
  'Disk free': ({ status }) => formatBytes(status?.disk_free_bytes),
  'Hints held': ({ status, hintsStored }) => (status ? formatCount(hintsStored) : '–'),
  'Get p99': ({ status }) => formatLatency(status?.get_p99_us),
  'Put p99': ({ status }) => formatLatency(status?.put_p99_us),
};

/**
 * Returns the members behind a tile's figure, most relevant first, or all members if no tile is selected.
 * @param {string} [tile] @returns {object[]}
 */
function membersOfTile(tile = view.tile) {
  const { members, joins, overview } = cluster;
  const topTenBy = (value) => {
    const known = members.filter((member) => value(member) !== null);
    return known.sort((a, b) => value(b) - value(a)).slice(0, 10);
  };
  const pendingMembers = overview.change?.waits_for ?? [];
  if (tile === 'hints') return members.filter(({ pendingHints }) => pendingHints > 0);
  if (tile === 'change')
    return members.filter((member) => pendingMembers.includes(member.index) || joins.includes(member));
  if (tile === 'anti-entropy') return topTenBy(({ status }) => toNumber(status?.exchanges?.oldest_ms));
  return tile === 'latency' ? topTenBy(({ status }) => toNumber(status?.put_p99_us)) : members;
}

function renderMembers() {
  const { members, zones } = cluster;
  const subset = membersOfTile();
  const isCollapsible = members.length > EXPANDED_MEMBERS_MAX && !view.tile && !view.filter;
  $('filter').hidden = members.length <= EXPANDED_MEMBERS_MAX;
  $('tile-filter').hidden = !view.tile;
  const rank = (member) => (view.tile ? subset.indexOf(member) : WORST_FIRST.indexOf(member.state));
  const rows = [];
  for (const zone of zones) {
    const matches = zone.members.filter(
      (member) => subset.includes(member) && member.id.toLowerCase().includes(view.filter),
    );
    if (matches.length > 0) rows.push({ id: `z${zone.name}`, zone, isCollapsible });
    const isCollapsed = isCollapsible && !view.expanded.has(`z${zone.name}`);
    for (const member of matches.sort((a, b) => rank(a) - rank(b))) {
      if (!isCollapsed || member.state !== 'up') rows.push({ id: `m${member.id}`, member });
      if (view.expanded.has(`m${member.id}`)) rows.push({ id: `d${member.id}`, details: member });
    }
  }
  syncChildren($('rows'), rows, createRow, updateRow);
  applyHighlight();
}

/** @param {{id: string, zone?: object, member?: object}} row @returns {HTMLElement} */
function createRow({ id, zone, member }) {
  if (!member) {
    const cell = zone ? element('th', element('b'), element('span'), element('button')) : element('td');
    cell.colSpan = 8;
    cell.lastChild?.addEventListener('click', () => toggleRow(id));
    return element(zone ? 'tr.zone' : 'tr.details', cell);
  }
  const button = element('button.member-name', element('i'), formatName(member.id));
  button.addEventListener('click', () => toggleRow(id));
  const row = element('tr', element('td', button), element('td'));
  for (const label of Object.keys(COLUMNS)) row.appendChild(element('td')).dataset.label = label;
  highlightOnHover(row, () => [cluster.members[row.dataset.member]]);
  return row;
}

/** @param {HTMLElement} node @param {{id: string, zone?: object, member?: object, details?: object}} row */
function updateRow(node, { id, zone, isCollapsible, member, details }) {
  if (zone) {
    const [title, text, collapseButton] = node.firstChild.children;
    const up = zone.members.filter(({ state }) => state === 'up').length;
    const total = zone.members.length;
    setText(title, zone.name ? formatZone(zone.name) : 'All');
    setText(text, `${up} of ${pluralize(total, 'member')} up`);
    setText(collapseButton, view.expanded.has(id) ? 'Collapse' : 'Show all');
    collapseButton.hidden = !isCollapsible;
  } else if (member) {
    const [nameCell, stateLabel, ...cells] = node.children;
    node.dataset.member = member.index;
    nameCell.firstChild.firstChild.className = `icon ${zoneColorClass(member.zone)} ${member.state}`;
    nameCell.firstChild.setAttribute('aria-expanded', String(view.expanded.has(id)));
    setText(stateLabel, member.stateLabel);
    Object.values(COLUMNS).forEach((value, column) => {
      setText(cells[column], value(member));
      cells[column].classList.toggle('none', cells[column].textContent === '–');
    });
  } else {
    const { status, notes, pendingHints, http, release } = details;
    const facts = [
      ...notes,
      pendingHints > 0 && `Fallback nodes hold ${pluralize(pendingHints, 'hint')} for this member.`,
      status &&
        `Up for ${formatDuration(status.uptime_s * 1000)}, ` +
          `with roughly ${formatCount(status.keys_estimate)} records.`,
      [release && `Release ${release}`, http].filter(Boolean).join(', at '),
    ];
    setText(node.firstChild, facts.filter(Boolean).join('\n'));
  }
}

/** @param {string} id of a row */
function toggleRow(id) {
  if (!view.expanded.delete(id)) view.expanded.add(id);
  renderMembers();
}

// --- Event handlers

for (const node of document.querySelectorAll('.tile')) {
  const chart = svgElement('svg', { preserveAspectRatio: 'none', 'aria-hidden': true });
  const value = element('span.value', element('b'), element('small'));
  node.append(element('span'), value, element('progress'), chart, element('span'));
  highlightOnHover(node, () => membersOfTile(node.dataset.tile));
  node.addEventListener('click', () => {
    view.tile = view.tile === node.dataset.tile ? '' : node.dataset.tile;
    renderTiles();
    renderMembers();
  });
}
$('tile-filter').lastElementChild.addEventListener('click', () => {
  document.querySelector('[aria-pressed=true]').click();
});
$('filter').addEventListener('input', (event) => {
  view.filter = event.target.value.trim().toLowerCase();
  renderMembers();
});
highlightOnHover($('headline'), () => cluster?.headline.affected ?? []);
$('merkle-status').lastElementChild.addEventListener('click', () => checkPartition('POST'));
for (const label of ['Member', 'State', ...Object.keys(COLUMNS)]) $('columns').append(element('th', label));
initLookup((partition) => {
  view.pinned = partition;
  renderPartition();
  checkPartition();
});
for (const box of [$('command'), $('repair')]) {
  box.lastElementChild.addEventListener('click', async () => {
    const [code, button] = box.children;
    getSelection().selectAllChildren(code);
    // The clipboard API needs HTTPS or localhost. Elsewhere, the text is only selected.
    await navigator.clipboard?.writeText(code.textContent).catch(() => {});
    setText(button, navigator.clipboard ? 'Copied' : 'Selected');
    setTimeout(() => setText(button, 'Copy'), 1500);
  });
}
document.addEventListener('visibilitychange', poll);
setInterval(() => {
  renderAge();
  renderCountStatus();
  renderLookupAge();
}, 1000);
poll();
