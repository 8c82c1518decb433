// The table of links to other regions. Other clusters supply some of its strings, so they only become text.

import { formatCount, formatDuration, formatName } from './cluster.js';
import { $, element, setText, syncChildren } from './dom.js';

/** The icons of link states. The states that are not listed stop replication. */
const ICONS = { Linked: 'up', ClockSkew: 'disputed', Lagging: 'disputed', CatchingUp: 'starting' };

const COLUMNS = {
  State: (link) => link.state,
  Address: (link) => link.address ?? '–',
  Lag: ({ lag_ms: ms }) => {
    if (ms === undefined) return 'unknown';
    return ms < 2000 ? `${ms} ms` : formatDuration(ms);
  },
  'Queued keys': (link) => formatCount(link.queued_keys),
  'Partitions left': (link) => formatCount(link.partitions_left),
  'Last anti-entropy': ({ exchange_age_ms: ms }) => (ms === undefined ? '–' : `${formatDuration(ms)} ago`),
};

/** @param {object} [regions] the overview's field; undefined if the cluster is not a region */
export function renderRegions(regions) {
  $('regions').hidden = !regions;
  if (!regions) return;
  const { region, links, removed, rejects_reads: rejectsReads } = regions;
  const sentences = [
    region ? `This is region ${formatName(region)}.` : 'This cluster is no longer a region.',
    rejectsReads && 'It is new: it accepts blind writes, but rejects reads until it has copied the database.',
    ...removed.map(
      ({ region: name, remaining_ms: ms }) =>
        `The removed region ${formatName(name)} blocks tombstone garbage collection for another ` +
        `${formatDuration(ms)}. It is then permanently unlinked, unless you list it again.`,
    ),
  ];
  setText($('region-status'), sentences.filter(Boolean).join(' '));
  $('link-list').hidden = links.length === 0;
  const rows = links.flatMap((link) => [
    { id: `l${link.region}`, link },
    ...(link.message ? [{ id: `m${link.region}`, message: link.message }] : []),
  ]);
  syncChildren($('link-rows'), rows, createRow, updateRow);
}

function createRow({ link }) {
  if (!link) {
    const cell = element('td');
    cell.colSpan = Object.keys(COLUMNS).length + 1;
    return element('tr.details', cell);
  }
  const name = element('span.region-name', element('i'), formatName(link.region));
  const row = element('tr', element('td', name));
  for (const label of Object.keys(COLUMNS)) row.appendChild(element('td')).dataset.label = label;
  return row;
}

function updateRow(row, { link, message }) {
  if (!link) {
    setText(row.firstChild, message);
    return;
  }
  row.querySelector('i').className = `icon ${ICONS[link.state] ?? 'down'}`;
  Object.values(COLUMNS).forEach((value, column) => setText(row.children[column + 1], value(link)));
}

for (const label of ['Region', ...Object.keys(COLUMNS)]) $('link-columns').append(element('th', label));
