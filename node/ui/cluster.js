// Derives member states and the headline from the cluster overview, and formats numbers. Does not access the
// DOM.

/**
 * @typedef {'up' | 'starting' | 'disputed' | 'down' | 'unknown'} State each has its own icon
 * @typedef {{index: number, id: string, zone: number, state: State, stateLabel: string, notes: string[],
 *   unreachableFrom: {id: string, cause: string}[], replicaCount: number, pendingHints: number,
 *   hintsStored: number, http?: string, release?: string, error?: string, status?: object}} Member
 *   `replicaCount` is the number of partitions that the member replicates, `pendingHints` the number of hints
 *   that other members store for it, and `hintsStored` the number of hints that it stores
 * @typedef {{name: string, letter: string, members: Member[]}} Zone
 */

/** The page warns when less than this fraction of a disk is free. */
const LOW_DISK_FRACTION = 0.1;
export const WORST_FIRST = ['down', 'disputed', 'unknown', 'starting', 'up'];

const numberFormat = new Intl.NumberFormat('en');
/** @param {unknown} value a string if above 2^53 @returns {?number} null if unknown */
export const toNumber = (value) => (value === undefined || value === null ? null : Number(value));
/** @param {unknown} value @returns {string} with separators */
export const formatCount = (value) => (toNumber(value) === null ? '–' : numberFormat.format(toNumber(value)));
/** @param {number} value @returns {string} an integer from 100 on, otherwise two significant digits */
export const formatRate = (value) =>
  value >= 100 ? formatCount(Math.round(value)) : String(Number(value.toPrecision(2)));
/**
 * @param {number} amount @param {string} singular @param {string} [pluralForm]
 * @returns {string} `1 hint`, `2 hints`
 */
export const pluralize = (amount, singular, pluralForm = `${singular}s`) =>
  `${formatCount(amount)} ${amount === 1 ? singular : pluralForm}`;
/** @param {number[]} numbers @returns {number} */
export const sum = (numbers) => numbers.reduce((total, value) => total + value, 0);
/** Isolates right-to-left text from the surrounding sentence. @param {string} text @returns {string} */
export const formatName = (text) => (/^[ -~]*$/.test(text) ? text : `\u2068${text}\u2069`);
/** @param {string} zone @returns {string} the zone's name in a sentence */
export const formatZone = (zone) =>
  /^$|zone|rack|room|.{12}/i.test(zone) ? formatName(zone) : `zone ${formatName(zone)}`;

/** @param {string[]} items @returns {string} `a, b and 3 more` */
export function formatList(items) {
  const shown = items.length > 3 ? [...items.slice(0, 2), `${items.length - 2} more`] : items;
  return shown.length < 2 ? shown.join('') : `${shown.slice(0, -1).join(', ')} and ${shown.at(-1)}`;
}

/**
 * @param {?number} value @param {[number, string][]} units largest first
 * @param {number} [minMultiple] the minimum multiple at which a unit is used
 * @returns {string} `1.5 MiB`
 */
function formatWithUnit(value, units, minMultiple = 1) {
  if (value === null) return '–';
  const [unit, label] = units.find(([unitSize]) => value >= unitSize * minMultiple) ?? units.at(-1);
  const amount = value / unit;
  const isInteger = amount >= 10 || amount % 1 === 0 || minMultiple > 1;
  return `${isInteger ? Math.floor(amount) : amount.toFixed(1)} ${label}`;
}

const BYTE_UNITS = ['EiB', 'PiB', 'TiB', 'GiB', 'MiB', 'KiB', 'B'].map((label, i) => [
  1024 ** (6 - i),
  label,
]);
/** @param {unknown} bytes @returns {string} in the units of `dynamoctl` */
export const formatBytes = (bytes) => formatWithUnit(toNumber(bytes), BYTE_UNITS);
const TIME_UNITS = [
  [86400e3, 'days'],
  [3600e3, 'h'],
  [60e3, 'min'],
  [1000, 's'],
];
/** @param {unknown} ms @returns {string} */
export const formatDuration = (ms) => formatWithUnit(toNumber(ms), TIME_UNITS, 2);
/** @param {unknown} us @returns {string} */
export const formatLatency = (us) =>
  toNumber(us) === null ? '–' : `${(us / 1000).toFixed(us < 1e5 ? 1 : 0)} ms`;

/**
 * Derives a member's state. Each node observes reachability on its own, so this compares their views.
 * @param {Member} member @param {number} responseCount the number of members that responded
 * @returns {{state: State, stateLabel: string, notes: string[]}}
 */
function memberState({ status, unreachableFrom, error }, responseCount) {
  const notes = unreachableFrom
    .slice(0, 3)
    .map(({ id, cause }) => `${formatName(id)} cannot reach it: ${cause}`);
  if (error && unreachableFrom.length === 0) notes.push(`No response: ${error}`);
  const result = (state, stateLabel) => ({ state, stateLabel, notes });

  // A member is down if it did not respond and most peers cannot reach it. The rest will notice soon.
  if (!status && unreachableFrom.length * 2 > responseCount) return result('down', 'down');
  const peers = formatList(unreachableFrom.map(({ id }) => formatName(id)));
  if (peers) return result('disputed', `unreachable from ${peers}`);
  if (!status) return error || responseCount === 0 ? result('unknown', 'not responding') : result('up', 'up');

  const { not_ready_reason: reason, partitions_suspect: suspectPartitions } = status;
  const { pulls, pulled } = status.transition ?? {};
  const freeFraction = toNumber(status.disk_free_bytes) / toNumber(status.disk_bytes);
  if (reason) notes.push(`Not ready: ${reason}`);
  if (status.warning) notes.push(status.warning);
  if (freeFraction < LOW_DISK_FRACTION)
    notes.push(`Only ${Math.floor(freeFraction * 100)}% of its disk is free`);
  if (status.is_down) return result('down', 'out of service');
  if (status.state === 'draining') return result('starting', 'stopping');
  if (suspectPartitions > 0)
    return result('starting', `recovering, ${pluralize(suspectPartitions, 'partition')} left`);
  if (status.state !== 'valid')
    return result('starting', pulls ? `joining, ${pulled} of ${pulls} copied` : 'joining');
  return reason ? result('starting', 'starting') : result('up', 'up');
}

/** Builds the page's model from a response of `ui/v1/cluster`. @param {object} overview */
export function analyze(overview) {
  const { ring, change } = overview;
  const names = [...new Set(overview.members.map(({ zone }) => zone))].sort();
  const lastChars = names.map((zone) => zone.slice(-1));
  const isDistinct =
    new Set(lastChars).size === names.length && lastChars.every((char) => /[a-z0-9]/i.test(char));
  const zones = names.map((zone, index) => ({
    name: zone,
    letter: isDistinct ? lastChars[index] : String.fromCharCode(65 + (index % 26)),
    members: [],
  }));

  const members = overview.members.map((member, index) => {
    const counters = { replicaCount: 0, pendingHints: 0, hintsStored: 0, unreachableFrom: [] };
    return { ...member, ...counters, index, zone: names.indexOf(member.zone) };
  });
  for (const index of ring?.primaries ?? []) members[index].replicaCount += 1;
  let hintBytes = 0;
  for (const status of overview.answers) {
    const reporter = members[status.seen_by];
    reporter.status = status;
    for (const [index, cause] of status.unreached ?? [])
      members[index].unreachableFrom.push({ id: reporter.id, cause });
    for (const [owner, hintCount, bytes] of status.hints ?? []) {
      members[owner].pendingHints += toNumber(hintCount);
      reporter.hintsStored += toNumber(hintCount);
      hintBytes += toNumber(bytes);
    }
  }
  for (const member of members) {
    Object.assign(member, memberState(member, overview.answers.length));
    zones[member.zone].members.push(member);
  }

  const transitions = overview.answers
    .map(({ transition }) => transition)
    .filter((transition) => transition?.pulls);
  const cluster = {
    ...{ overview, members, zones, hintBytes, factor: ring?.factor ?? 0 },
    hints: sum(members.map(({ pendingHints }) => pendingHints)),
    partitions: ring ? ring.primaries.length / ring.factor : 0,
    joins: members.filter(({ index }) => change?.joins?.includes(index)),
    leaves: members.filter(({ index }) => change?.leaves?.includes(index)),
    pulls: sum(transitions.map(({ pulls }) => pulls)),
    pulled: sum(transitions.map(({ pulled }) => pulled)),
    pulledBytes: sum(transitions.map((transition) => toNumber(transition.pulled_bytes))),
    pulledBytesPerS: sum(transitions.map((transition) => toNumber(transition.pulled_bytes_per_s))),
    remainingMs: Math.max(0, ...transitions.map((transition) => toNumber(transition.remaining_ms))),
  };
  return { ...cluster, headline: withRegions(buildHeadline(cluster), overview.regions) };
}

/**
 * @param {Member[]} subset @param {Zone[]} zones
 * @returns {string[]} member names, or the zone's name if the subset covers the zone
 */
export function groupNames(subset, zones) {
  const completeZones = zones.filter(({ members }) => {
    const ringMembers = members.filter(({ replicaCount }) => replicaCount > 0);
    return (
      zones.length > 1 && ringMembers.length > 0 && ringMembers.every((member) => subset.includes(member))
    );
  });
  const rest = subset.filter((member) => !completeZones.some((zone) => zone.members.includes(member)));
  return [...completeZones.map((zone) => formatZone(zone.name)), ...rest.map(({ id }) => formatName(id))];
}

/** Turns a node's clause into a sentence; member names keep their case. @param {string} clause */
const toSentence = (clause) => {
  const capitalize = (word) => word[0].toUpperCase() + word.slice(1);
  return clause && `${clause.replace(/^(a|all|every|no|some|the|whether) /, capitalize)}.`;
};

/** The label for several members in the same state. */
const PLURAL_STATE_LABELS = {
  down: 'down',
  disputed: 'partly reachable',
  unknown: 'not responding',
  starting: 'not ready',
};

/**
 * Returns the headline, which describes the most severe condition.
 * @returns {{state: State, title: string, detail: string, affected?: Member[], command?: string}}
 */
function buildHeadline({ overview, members, zones, hints, joins, leaves, pulls, pulled }) {
  if (!overview.ring) return noRingHeadline(overview.waits_for ?? '');
  const subjectAndVerb = (subset) => {
    const names = groupNames(subset, zones);
    return `${formatList(names).replace(/^zone /, 'Zone ')} ${names.length > 1 ? 'are' : 'is'}`;
  };
  const hintTargets = members.filter(({ pendingHints }) => pendingHints > 0);
  const pending = pluralize(hints, 'hinted write is', 'hinted writes are');
  const hintsNote = hints > 0 ? ` ${pending} waiting for ${formatList(groupNames(hintTargets, zones))}.` : '';

  const { sentence, command, unreadable, unwritable } = overview.availability ?? {};
  if (unreadable || unwritable) {
    const [summary, ...cause] = sentence.split(': ');
    const affected = members.filter(({ state }) => state === 'down');
    // A sentence without a cause means that only one member rejects those requests.
    const state = cause.length > 0 ? 'down' : 'disputed';
    return {
      state,
      title: toSentence(summary),
      detail: toSentence(cause.join(': ')) + hintsNote,
      affected,
      command,
    };
  }

  const availabilityNote = toSentence(sentence ?? 'whether every key can be read is unknown');
  const ringMembers = members.filter(({ replicaCount }) => replicaCount > 0);
  const state = WORST_FIRST.find((candidate) => ringMembers.some((member) => member.state === candidate));
  const affected = ringMembers.filter((member) => member.state === state);
  const [first, second, third] = affected;
  if (state !== 'up') {
    const isUnreachableFrom = (a, b) => a.unreachableFrom.some(({ id }) => id === b.id);
    const isNetsplit =
      second && !third && isUnreachableFrom(first, second) && isUnreachableFrom(second, first);
    const title = `${subjectAndVerb(affected)} ${second ? PLURAL_STATE_LABELS[state] : first.stateLabel}.`;
    const pair = `${formatName(first.id)} and ${formatName(second?.id ?? '')}`;
    const netsplitTitle = `${pair} cannot reach each other.`;
    return {
      state,
      title: isNetsplit ? netsplitTitle : title,
      detail: availabilityNote + hintsNote,
      affected,
      command,
    };
  }
  const withWarnings = ringMembers.filter(({ notes }) => notes.length > 0);
  if (withWarnings.length > 0) {
    const detail = `${withWarnings[0].notes[0]}. ${availabilityNote}${hintsNote}`;
    return {
      state: 'disputed',
      title: `${subjectAndVerb(withWarnings)} up, with a warning.`,
      detail,
      affected: withWarnings,
      command,
    };
  }
  if (overview.full_buckets) {
    const title = `${pluralize(overview.full_buckets, 'bucket is', 'buckets are')} over quota.`;
    const detail = `Puts and updates are rejected there. All members are up.${hintsNote}`;
    return { state: 'disputed', title, detail, command: command || 'dynamoctl status --all' };
  }
  const transitionNote =
    joins.length > 0 ? `${subjectAndVerb(joins)} joining` : `${subjectAndVerb(leaves)} leaving`;
  const progressNote = pulls > 0 ? `: ${formatCount(pulled)} of ${formatCount(pulls)} partitions copied` : '';
  const title = second ? `All ${formatCount(ringMembers.length)} members are up.` : 'The only member is up.';
  return {
    state,
    title,
    detail: availabilityNote + (overview.change ? ` ${transitionNote}${progressNote}.` : '') + hintsNote,
    affected: joins,
  };
}

/**
 * Adds a new region's rejection of reads, and the links that are not `Linked`, to a headline.
 * @param {{state: State, title: string, detail: string}} headline @param {object} [regions]
 */
function withRegions(headline, { links = [], rejects_reads: rejectsReads } = {}) {
  const notes = links
    .filter(({ state }) => state !== 'Linked')
    .map(({ region, state }) => ` Link to region ${formatName(region)}: ${state}.`)
    .join('');
  if (rejectsReads) {
    const title = 'This region is new and rejects reads until it has copied the database.';
    return { ...headline, state: 'starting', title, detail: headline.title + notes };
  }
  const state = notes && headline.state === 'up' ? 'disputed' : headline.state;
  return { ...headline, state, detail: headline.detail + notes };
}

/** Returns the headline of a node that has no ring yet. @param {string} cause */
function noRingHeadline(cause) {
  const state = 'starting';
  if (!cause.startsWith('unassigned'))
    return { state, title: 'This node is not serving yet.', detail: cause };
  const title = 'This node is not part of a cluster yet.';
  const detail = 'On Kubernetes, the operator bootstraps the cluster. Elsewhere, create the first ring with:';
  return { state, title, detail, command: 'dynamoctl bootstrap --help' };
}
