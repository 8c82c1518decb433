// Polls the node, and renders the headline, the ring, the request figures, the tiles and the member table.

import { refreshBuckets, renderCountStatus } from './buckets.js';
import {
  WORST_FIRST,
  analyze,
  count,
  latency,
  list,
  name,
  number,
  plural,
  size,
  span,
  subjects,
  sum,
  zoneName,
} from './cluster.js';
import { $, element, setText, syncChildren } from './dom.js';
import { initLookup, refreshLookup, renderLookupAge } from './lookup.js';
import { Ring, draw, hue } from './ring.js';
import { Traffic } from './traffic.js';

const POLL_MS = 2000;
/** The time span of the tiles' charts. */
const HISTORY_MS = 600_000;
/** With more members than this, the healthy ones collapse into one row per zone. */
const OPEN_MAX = 12;

/** @type {?ReturnType<typeof analyze>} */
let cluster = null;
/** The time of the last response; 0 before the first. */
let receivedAt = 0;
let failures = 0;
let isOtherCluster = false;
let timer = 0;
/** The user's selections. */
const view = { pinned: null, over: null, marked: [], tile: '', open: new Set(), filter: '' };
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
  setText($('foot').firstElementChild, overview.cluster ?? '–');
  if (overview.ring) {
    const worst = (field) => Math.max(0, ...overview.answers.map((one) => number(one[field])));
    samples.push({
      at: receivedAt,
      get: worst('get_p99_us'),
      put: worst('put_p99_us'),
      hints: cluster.hints,
    });
    samples = samples.filter(({ at }) => at > receivedAt - HISTORY_MS);
    ring.show(cluster);
    renderCaption();
    renderPartition();
    renderTiles();
    renderMembers();
    traffic.record(cluster.members, receivedAt);
    renderTraffic();
    refreshBuckets(overview);
    refreshLookup(cluster);
  }
  performance.clearMeasures('update');
  performance.measure('update', { start });
}

// --- The headline

function renderHeadline() {
  const isDisconnected = isOtherCluster || failures > 1;
  document.documentElement.classList.toggle('stale', isDisconnected);
  if (!isDisconnected && !cluster) return;
  const { state, head, more, command = '' } = isDisconnected ? disconnectedHeadline() : cluster.headline;
  $('sign').className = `sign ${state}`;
  setText($('head'), head);
  $('head').classList.toggle('long', head.length > 60);
  setText($('text'), more);
  $('command').hidden = !command;
  setText($('command').firstElementChild, command);
  document.title = `${{ up: '●', starting: '◐', disputed: '▲', down: '✕', unknown: '○' }[state]} ${head}`;
  renderAge();

  // Link to other members' pages only if this page was loaded from a member's own address.
  const here = ({ http }) => http === location.host;
  const near = isDisconnected && cluster?.members.some(here);
  const others = near ? cluster.members.filter((member) => member.state === 'up' && !here(member)) : [];
  const links = others.slice(0, 6).map(({ id, http }) => {
    const link = element('a', name(id));
    link.href = `http://${http}/`;
    return link;
  });
  $('others').hidden = links.length === 0;
  $('others').replaceChildren('Or open this page on', ...links);
}

/** Returns the headline to show while no member of this cluster responds. */
function disconnectedHeadline() {
  const state = 'unknown';
  if (isOtherCluster) {
    const more = 'Reload the page to see that cluster.';
    return { state, head: 'This address now belongs to another cluster.', more };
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
  const head = `${name(members[overview?.seen_by]?.id ?? 'The node')} is not responding.`;
  const more = 'The page resumes automatically when any member responds at this address.';
  return { state, head, more, command };
}

/** Shows the source and age of the displayed data. */
function renderAge() {
  if (!cluster) return;
  const { overview, members } = cluster;
  const source = members[overview.seen_by];
  const from = source && overview.ring ? `ring ${overview.ring.epoch}, seen by ${name(source.id)}, ` : '';
  const seconds = Math.floor((Date.now() - receivedAt) / 1000);
  const stale = document.documentElement.classList.contains('stale');
  const time = `as of ${new Date(receivedAt).toLocaleTimeString('en-GB')}`;
  setText($('seen'), stale ? time : from + (seconds ? `${seconds} s ago` : 'now'));
}

// --- The ring and its caption

const ring = new Ring($('ring'), {
  partition(partition, pinned) {
    if (pinned) view.pinned = partition === view.pinned ? null : partition;
    view.over = pinned ? null : partition;
    renderPartition();
    if (pinned) checkPartition();
  },
  member: (index) => highlight(index === null ? [] : [cluster.members[index]]),
});

/** Highlights members on the ring and in the table. @param {object[]} some */
function highlight(some) {
  const indexes = some.map(({ index }) => index);
  if (indexes.join() === view.marked.join()) return;
  view.marked = indexes;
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
  const marked = new Set(view.marked);
  ring.mark(marked);
  for (const row of document.querySelectorAll('#members tr[data-member]')) {
    row.classList.toggle('lit', marked.has(Number(row.dataset.member)));
  }
}

function renderPartition() {
  if (!cluster?.partitions) return;
  const selected = view.over ?? view.pinned;
  // The default is a partition with the fewest reachable replicas, because it explains the headline.
  const partition = selected ?? ring.worst;
  ring.select(partition);
  const [title, holders, repair] = $('partition').children;
  setText(title, `${selected === null ? 'For example, partition' : 'Partition'} ${partition}`);
  const create = () => element('li', element('i'), element('span'), element('span'));
  syncChildren(holders, ring.holders(partition), create, ({ children: [sign, label, location] }, member) => {
    sign.className = `sign ${hue(member.zone)} ${member.state}`;
    setText(label, name(member.id));
    setText(
      location,
      [zoneName(cluster.zones[member.zone].name), member.stateLabel].filter(Boolean).join(', '),
    );
  });
  repair.hidden = selected === null;
  setText(repair.firstElementChild, `dynamoctl repair ${partition}`);
}

/** Compares (GET) or repairs (POST) the pinned partition's replicas. @param {string} [method] */
async function checkPartition(method) {
  const { pinned } = view;
  const [text, button] = $('trees').children;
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
  const replicas = plural(factor, 'replica');
  const spread = zones.length > 1 ? `, in ${Math.min(factor, zones.length)} zones` : '';
  setText($('copies'), `Every key has ${replicas}${spread}`);
  const circles = ring.plain
    ? 'Each circle is a zone with one replica of every partition, so every key survives the loss of a zone.'
    : '';
  const quorums = `By default, a write waits for ${plural(write, 'replica')} and a read for ${read}.`;
  const hashing = `Consistent hashing assigns each key to one of ${count(partitions)} partitions.`;
  setText($('explain'), `${hashing} ${circles} ${quorums}`);
  let now = overview.change ? 'Partitions with a pale center are moving to other members.' : '';
  if (ring.least < factor) {
    now = `Reachable now: ${ring.least} of ${replicas}${ring.even ? '' : ' in some partitions'}.`;
  }
  setText($('now'), now);
}

// --- Request figures

function renderTraffic() {
  const summary = traffic.summary();
  const { ms, rate, total = 0, errors = [], p999Us = null, overflow } = summary ?? {};
  const show = (id, value, note) => {
    setText($(id).querySelector('b'), value);
    setText($(id).lastElementChild, note);
  };
  const round = (value) => (value >= 100 ? count(Math.round(value)) : String(Number(value.toPrecision(2))));
  const failed = sum(errors.map(([, times]) => times));
  const reasons = list(errors.map(([reason, times]) => `${count(times)} ${reason}`));
  show('rate', summary ? round(rate) : '–', summary ? `${plural(total, 'request')} in ${span(ms)}.` : '');
  // Never round up to 100% while some requests succeed.
  const percent = failed < total ? Math.min(99, (100 * failed) / total) : 100;
  show('errors', total ? `${round(percent)}%` : '–', reasons && `${reasons}.`);
  const bound = p999Us === null ? '–' : `≤ ${count(p999Us / 1000)} ms`;
  const isSparse = total > 0 && total < 1000;
  show('p999', overflow ? '> 10 s' : bound, isSparse ? 'Under 1,000 requests: this is the slowest one.' : '');

  const absent = cluster.members.filter(({ share, status }) => share > 0 && !status?.requests);
  const names = list(absent.map(({ id }) => name(id)));
  const coverage = summary ? 'Measured while this page is open, over at most the last minute.' : 'Measuring…';
  setText($('coverage'), coverage + (names && ` No current figures from ${names}.`));
}

// --- Tiles

/**
 * @param {string} id @param {string} label @param {string} value @param {string} unit @param {string} note
 * @param {string[]} [lines] the history fields to chart @param {number} [part] progress from 0 to 1
 */
function renderTile(id, label, value, unit, note, lines = [], part = undefined) {
  const node = document.querySelector(`[data-tile=${id}]`);
  const [top, main, bar, chart, below] = node.children;
  setText(top, label);
  setText(main.firstChild, value);
  setText(main.lastChild, unit);
  setText(below, note);
  bar.hidden = part === undefined;
  bar.value = part ?? 0;
  node.setAttribute('aria-pressed', String(view.tile === id));
  const most = Math.max(0, ...lines.flatMap((line) => samples.map((sample) => sample[line])));
  const start = samples[0].at;
  chart.toggleAttribute('hidden', most === 0 || samples.length < 3);
  chart.setAttribute('viewBox', `0 ${-most} ${receivedAt - start} ${most}`);
  const points = (line) => samples.map((sample) => `${sample.at - start} ${-sample[line]}`).join('L');
  chart.replaceChildren(...lines.map((line) => draw('path', { class: line, d: `M${points(line)}` })));
}

function renderTiles() {
  const { hints, members, zones, overview, joins, pulls, pulled, left } = cluster;
  const { ring: base, change, answers } = overview;
  const describe = (some) => list(subjects(some, zones));

  const before = samples.find(({ at }) => at > receivedAt - 15_000).hints;
  const trend = ['falling', '', 'rising'][Math.sign(hints - before) + 1];
  const owners = describe(members.filter(({ hintsFor }) => hintsFor > 0));
  if (owners) {
    const note = `Writes that fallback nodes hold for ${owners}: ${size(cluster.hintBytes)}.`;
    renderTile('hints', 'Hints', count(hints), trend, note, ['hints']);
  } else if (members.filter(({ share }) => share > 0).length <= base.factor) {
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
    const time = left ? `${span(left)} left` : '';
    const to = `Partitions copied to ${describe(joins) || 'other members'}.`;
    const part = pulls ? pulled / pulls : undefined;
    renderTile('change', `Ring ${base.epoch} to ${change.epoch}`, done, time, to, [], part);
  } else {
    const idle = 'When members join or leave, partitions move while reads and writes continue.';
    renderTile('change', 'Rebalancing', 'none', '', idle);
  }

  const late = sum(answers.map(({ exchanges }) => exchanges?.overdue ?? 0));
  const compared = late
    ? `${plural(late, 'exchange is', 'exchanges are')} overdue.`
    : 'Members continuously compare their replicas and repair differences.';
  const oldest = membersOfTile('compared')[0]?.status.exchanges.oldest_ms;
  renderTile(
    'compared',
    'Last anti-entropy',
    span(oldest),
    oldest === undefined ? '' : 'ago or less',
    compared,
  );

  const slowest = describe(membersOfTile('latency').slice(0, 1));
  const note = `The highest of any member in the last minute.${slowest && ` Slowest puts: ${slowest}.`}`;
  const { get, put: write } = samples.at(-1);
  const both = `get, ${latency(write || null)} put`;
  renderTile('latency', 'Latency, p99', latency(get || null), both, note, ['get', 'put']);
}

// --- Members

const COLUMNS = {
  Partitions: ({ share }) => (share > 0 ? count(share) : '–'),
  'Storage engine': ({ status }) => size(status?.data_bytes),
  'Disk free': ({ status }) => size(status?.disk_free_bytes),
  'Hints held': ({ status, hintsKept }) => (status ? count(hintsKept) : '–'),
  'Get p99': ({ status }) => latency(status?.get_p99_us),
  'Put p99': ({ status }) => latency(status?.put_p99_us),
};

/**
 * Returns the members behind a tile's figure, most relevant first, or all members if no tile is selected.
 * @param {string} [tile] @returns {object[]}
 */
function membersOfTile(tile = view.tile) {
  const { members, joins, overview } = cluster;
  const top = (value) => {
    const known = members.filter((member) => value(member) !== null);
    return known.sort((a, b) => value(b) - value(a)).slice(0, 10);
  };
  const waits = overview.change?.waits_for ?? [];
  if (tile === 'hints') return members.filter(({ hintsFor }) => hintsFor > 0);
  if (tile === 'change') return members.filter((one) => waits.includes(one.index) || joins.includes(one));
  if (tile === 'compared') return top(({ status }) => number(status?.exchanges?.oldest_ms));
  return tile === 'latency' ? top(({ status }) => number(status?.put_p99_us)) : members;
}

function renderMembers() {
  const { members, zones } = cluster;
  const some = membersOfTile();
  const folds = members.length > OPEN_MAX && !view.tile && !view.filter;
  $('filter').hidden = members.length <= OPEN_MAX;
  $('chosen').hidden = !view.tile;
  const rank = (member) => (view.tile ? some.indexOf(member) : WORST_FIRST.indexOf(member.state));
  const rows = [];
  for (const zone of zones) {
    const found = zone.members.filter(
      (one) => some.includes(one) && one.id.toLowerCase().includes(view.filter),
    );
    if (found.length > 0) rows.push({ id: `z${zone.name}`, zone, folds });
    const folded = folds && !view.open.has(`z${zone.name}`);
    for (const member of found.sort((a, b) => rank(a) - rank(b))) {
      if (!folded || member.state !== 'up') rows.push({ id: `m${member.id}`, member });
      if (view.open.has(`m${member.id}`)) rows.push({ id: `d${member.id}`, details: member });
    }
  }
  syncChildren($('rows'), rows, newRow, fillRow);
  applyHighlight();
}

/** @param {{id: string, zone?: object, member?: object}} row @returns {HTMLElement} */
function newRow({ id, zone, member }) {
  if (!member) {
    const cell = zone ? element('th', element('b'), element('span'), element('button')) : element('td');
    cell.colSpan = 8;
    cell.lastChild?.addEventListener('click', () => toggle(id));
    return element(zone ? 'tr.zone' : 'tr.details', cell);
  }
  const button = element('button.who', element('i'), name(member.id));
  button.addEventListener('click', () => toggle(id));
  const row = element('tr', element('td', button), element('td'));
  for (const label of Object.keys(COLUMNS)) row.appendChild(element('td')).dataset.label = label;
  highlightOnHover(row, () => [cluster.members[row.dataset.member]]);
  return row;
}

/** @param {HTMLElement} node @param {{id: string, zone?: object, member?: object, details?: object}} row */
function fillRow(node, { id, zone, folds, member, details }) {
  if (zone) {
    const [title, text, fold] = node.firstChild.children;
    const up = zone.members.filter(({ state }) => state === 'up').length;
    const all = zone.members.length;
    setText(title, zone.name ? zoneName(zone.name) : 'All');
    setText(text, `${up} of ${plural(all, 'member')} up`);
    setText(fold, view.open.has(id) ? 'Collapse' : 'Show all');
    fold.hidden = !folds;
  } else if (member) {
    const [nameCell, stateLabel, ...cells] = node.children;
    node.dataset.member = member.index;
    nameCell.firstChild.firstChild.className = `sign ${hue(member.zone)} ${member.state}`;
    nameCell.firstChild.setAttribute('aria-expanded', String(view.open.has(id)));
    setText(stateLabel, member.stateLabel);
    Object.values(COLUMNS).forEach((value, column) => {
      setText(cells[column], value(member));
      cells[column].classList.toggle('none', cells[column].textContent === '–');
    });
  } else {
    const { status, notes, hintsFor, http, release } = details;
    const facts = [
      ...notes,
      hintsFor > 0 && `Fallback nodes hold ${plural(hintsFor, 'hint')} for this member.`,
      status &&
        `Up for ${span(status.uptime_s * 1000)}, with roughly ${count(status.keys_estimate)} records.`,
      [release && `Release ${release}`, http].filter(Boolean).join(', at '),
    ];
    setText(node.firstChild, facts.filter(Boolean).join('\n'));
  }
}

/** @param {string} id of a row */
function toggle(id) {
  if (!view.open.delete(id)) view.open.add(id);
  renderMembers();
}

// --- Event handlers

for (const node of document.querySelectorAll('.tile')) {
  const chart = draw('svg', { preserveAspectRatio: 'none', 'aria-hidden': true });
  const value = element('span.value', element('b'), element('small'));
  node.append(element('span'), value, element('progress'), chart, element('span'));
  highlightOnHover(node, () => membersOfTile(node.dataset.tile));
  node.addEventListener('click', () => {
    view.tile = view.tile === node.dataset.tile ? '' : node.dataset.tile;
    renderTiles();
    renderMembers();
  });
}
$('chosen').lastElementChild.addEventListener('click', () => {
  document.querySelector('[aria-pressed=true]').click();
});
$('filter').addEventListener('input', (event) => {
  view.filter = event.target.value.trim().toLowerCase();
  renderMembers();
});
highlightOnHover($('head'), () => cluster?.headline.about ?? []);
$('trees').lastElementChild.addEventListener('click', () => checkPartition('POST'));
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
