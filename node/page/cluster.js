// Derives member states and the headline from the cluster overview, and formats numbers. Does not access the
// DOM.

/**
 * @typedef {'up' | 'starting' | 'disputed' | 'down' | 'unknown'} State each has its own icon
 * @typedef {{index: number, id: string, zone: number, state: State, stateLabel: string, notes: string[],
 *   unreachableFrom: {id: string, cause: string}[], share: number, hintsFor: number, hintsKept: number,
 *   http?: string, release?: string, error?: string, status?: object}} Member `share` is the number of
 *   partitions that the member replicates
 * @typedef {{name: string, letter: string, members: Member[]}} Zone
 */

/** The page warns when less than this fraction of a disk is free. */
const DISK_LOW = 0.1;
export const WORST_FIRST = ['down', 'disputed', 'unknown', 'starting', 'up'];

const grouped = new Intl.NumberFormat('en');
/** @param {unknown} value a string if above 2^53 @returns {?number} null if unknown */
export const number = (value) => (value === undefined || value === null ? null : Number(value));
/** @param {unknown} value @returns {string} with separators */
export const count = (value) => (number(value) === null ? '–' : grouped.format(number(value)));
/** @param {number} many @param {string} one @param {string} [more] @returns {string} `1 hint`, `2 hints` */
export const plural = (many, one, more = `${one}s`) => `${count(many)} ${many === 1 ? one : more}`;
/** @param {number[]} numbers @returns {number} */
export const sum = (numbers) => numbers.reduce((all, one) => all + one, 0);
/** Isolates right-to-left text from the surrounding sentence. @param {string} text @returns {string} */
export const name = (text) => (/^[ -~]*$/.test(text) ? text : `\u2068${text}\u2069`);
/** @param {string} zone @returns {string} the zone's name in a sentence */
export const zoneName = (zone) => (/^$|zone|rack|room|.{12}/i.test(zone) ? name(zone) : `zone ${name(zone)}`);

/** @param {string[]} words @returns {string} `a, b and 3 more` */
export function list(words) {
  const shown = words.length > 3 ? [...words.slice(0, 2), `${words.length - 2} more`] : words;
  return shown.length < 2 ? shown.join('') : `${shown.slice(0, -1).join(', ')} and ${shown.at(-1)}`;
}

/**
 * @param {?number} value @param {[number, string][]} units largest first
 * @param {number} [least] the minimum multiple at which a unit is used
 * @returns {string} `1.5 MiB`
 */
function measure(value, units, least = 1) {
  if (value === null) return '–';
  const [unit, word] = units.find(([from]) => value >= from * least) ?? units.at(-1);
  const many = value / unit;
  return `${many >= 10 || many % 1 === 0 || least > 1 ? Math.floor(many) : many.toFixed(1)} ${word}`;
}

const BYTES = ['EiB', 'PiB', 'TiB', 'GiB', 'MiB', 'KiB', 'B'].map((word, i) => [1024 ** (6 - i), word]);
/** @param {unknown} bytes @returns {string} in the units of `dynamoctl` */
export const size = (bytes) => measure(number(bytes), BYTES);
const TIMES = [
  [86400e3, 'days'],
  [3600e3, 'h'],
  [60e3, 'min'],
  [1000, 's'],
];
/** @param {unknown} ms @returns {string} */
export const span = (ms) => measure(number(ms), TIMES, 2);
/** @param {unknown} us @returns {string} */
export const latency = (us) => (number(us) === null ? '–' : `${(us / 1000).toFixed(us < 1e5 ? 1 : 0)} ms`);

/**
 * Derives a member's state. Each node observes reachability on its own, so this compares their views.
 * @param {Member} member @param {number} answers the number of members that responded
 * @returns {{state: State, stateLabel: string, notes: string[]}}
 */
function memberState({ status, unreachableFrom, error }, answers) {
  const notes = unreachableFrom.slice(0, 3).map(({ id, cause }) => `${name(id)} cannot reach it: ${cause}`);
  if (error && unreachableFrom.length === 0) notes.push(`No response: ${error}`);
  const is = (state, stateLabel) => ({ state, stateLabel, notes });

  // A member is down if it did not respond and most peers cannot reach it. The rest will notice soon.
  if (!status && unreachableFrom.length * 2 > answers) return is('down', 'down');
  const peers = list(unreachableFrom.map(({ id }) => name(id)));
  if (peers) return is('disputed', `unreachable from ${peers}`);
  if (!status) return error || answers === 0 ? is('unknown', 'not responding') : is('up', 'up');

  const { not_ready_reason: reason, partitions_suspect: suspect } = status;
  const { pulls, pulled } = status.transition ?? {};
  const free = number(status.disk_free_bytes) / number(status.disk_bytes);
  if (reason) notes.push(`Not ready: ${reason}`);
  if (status.warning) notes.push(status.warning);
  if (free < DISK_LOW) notes.push(`Only ${Math.floor(free * 100)}% of its disk is free`);
  if (status.state === 'draining') return is('starting', 'stopping');
  if (suspect > 0) return is('starting', `recovering, ${plural(suspect, 'partition')} left`);
  if (status.state !== 'valid')
    return is('starting', pulls ? `joining, ${pulled} of ${pulls} copied` : 'joining');
  return reason ? is('starting', 'starting') : is('up', 'up');
}

/** Builds the page's model from a response of `ui/v1/cluster`. @param {object} overview */
export function analyze(overview) {
  const { ring, change } = overview;
  const names = [...new Set(overview.members.map(({ zone }) => zone))].sort();
  const ends = names.map((zone) => zone.slice(-1));
  const isDistinct = new Set(ends).size === names.length && ends.every((end) => /[a-z0-9]/i.test(end));
  const zones = names.map((zone, index) => ({
    name: zone,
    letter: isDistinct ? ends[index] : String.fromCharCode(65 + (index % 26)),
    members: [],
  }));

  const members = overview.members.map((from, index) => {
    const counted = { share: 0, hintsFor: 0, hintsKept: 0, unreachableFrom: [] };
    return { ...from, ...counted, index, zone: names.indexOf(from.zone) };
  });
  for (const index of ring?.primaries ?? []) members[index].share += 1;
  let hintBytes = 0;
  for (const status of overview.answers) {
    const viewer = members[status.seen_by];
    viewer.status = status;
    for (const [index, cause] of status.unreached ?? [])
      members[index].unreachableFrom.push({ id: viewer.id, cause });
    for (const [owner, many, bytes] of status.hints ?? []) {
      members[owner].hintsFor += number(many);
      viewer.hintsKept += number(many);
      hintBytes += number(bytes);
    }
  }
  for (const member of members) {
    Object.assign(member, memberState(member, overview.answers.length));
    zones[member.zone].members.push(member);
  }

  const parts = overview.answers.map(({ transition }) => transition).filter((part) => part?.pulls);
  const cluster = {
    ...{ overview, members, zones, hintBytes, factor: ring?.factor ?? 0 },
    hints: sum(members.map(({ hintsFor }) => hintsFor)),
    partitions: ring ? ring.primaries.length / ring.factor : 0,
    joins: members.filter(({ index }) => change?.joins?.includes(index)),
    leaves: members.filter(({ index }) => change?.leaves?.includes(index)),
    pulls: sum(parts.map(({ pulls }) => pulls)),
    pulled: sum(parts.map(({ pulled }) => pulled)),
    left: Math.max(0, ...parts.map((part) => number(part.remaining_ms))),
  };
  return { ...cluster, headline: headline(cluster) };
}

/** @param {Member[]} some @param {Zone[]} zones @returns {string[]} names, with whole zones merged */
export function subjects(some, zones) {
  const whole = zones.filter(({ members }) => {
    const listed = members.filter(({ share }) => share > 0);
    return zones.length > 1 && listed.length > 0 && listed.every((member) => some.includes(member));
  });
  const rest = some.filter((member) => !whole.some((zone) => zone.members.includes(member)));
  return [...whole.map((zone) => zoneName(zone.name)), ...rest.map(({ id }) => name(id))];
}

/** Turns a node's clause into a sentence; member names keep their case. @param {string} clause */
const phrase = (clause) => {
  const upper = (word) => word[0].toUpperCase() + word.slice(1);
  return clause && `${clause.replace(/^(a|all|every|no|some|the|whether) /, upper)}.`;
};

/** The label for several members in the same state. */
const MANY = { down: 'down', disputed: 'partly reachable', unknown: 'not responding', starting: 'not ready' };

/**
 * Returns the headline, which describes the most severe condition.
 * @returns {{state: State, head: string, more: string, about?: Member[], command?: string}}
 */
function headline({ overview, members, zones, hints, partitions, joins, leaves, pulls, pulled }) {
  if (!overview.ring) return noRingHeadline(overview.waits_for ?? '');
  const are = (some) => {
    const words = subjects(some, zones);
    return `${list(words).replace(/^zone /, 'Zone ')} ${words.length > 1 ? 'are' : 'is'}`;
  };
  const owners = members.filter(({ hintsFor }) => hintsFor > 0);
  const pending = plural(hints, 'hinted write is', 'hinted writes are');
  const wait = hints > 0 ? ` ${pending} waiting for ${list(subjects(owners, zones))}.` : '';

  const { sentence, command, unreadable, unwritable } = overview.availability ?? {};
  if (unreadable || unwritable) {
    const [summary, ...cause] = sentence.split(': ');
    const about = members.filter(({ state }) => state === 'down');
    // A sentence without a cause means that only one member rejects those requests.
    const state = cause.length > 0 ? 'down' : 'disputed';
    return { state, head: phrase(summary), more: phrase(cause.join(': ')) + wait, about, command };
  }

  const works = phrase(sentence ?? 'whether every key can be read is unknown');
  const listed = members.filter(({ share }) => share > 0);
  const state = WORST_FIRST.find((worst) => listed.some((member) => member.state === worst));
  const about = listed.filter((member) => member.state === state);
  const [one, two, three] = about;
  if (state !== 'up') {
    const isCutOff = (a, b) => a.unreachableFrom.some(({ id }) => id === b.id);
    const apart = two && !three && isCutOff(one, two) && isCutOff(two, one);
    const head = `${are(about)} ${two ? MANY[state] : one.stateLabel}.`;
    const each = `${name(one.id)} and ${name(two?.id ?? '')} cannot reach each other.`;
    return { state, head: apart ? each : head, more: works + wait, about, command };
  }
  const noted = listed.filter(({ notes }) => notes.length > 0);
  if (noted.length > 0) {
    const more = `${noted[0].notes[0]}. ${works}${wait}`;
    return { state: 'disputed', head: `${are(noted)} up, with a warning.`, more, about: noted, command };
  }
  const moving = joins.length > 0 ? `${are(joins)} joining` : `${are(leaves)} leaving`;
  const moved = pulls > 0 ? `: ${count(pulled)} of ${count(pulls)} partitions copied` : '';
  const head = two ? `All ${count(listed.length)} members are up.` : 'The only member is up.';
  return { state, head, more: works + (overview.change ? ` ${moving}${moved}.` : '') + wait, about: joins };
}

/** Returns the headline of a node that has no ring yet. @param {string} cause */
function noRingHeadline(cause) {
  const state = 'starting';
  if (!cause.startsWith('unassigned')) return { state, head: 'This node is not serving yet.', more: cause };
  const head = 'This node is not part of a cluster yet.';
  const more = 'On Kubernetes, the operator bootstraps the cluster. Elsewhere, create the first ring with:';
  return { state, head, more, command: 'dynamoctl bootstrap --help' };
}
