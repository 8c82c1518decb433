// Draws the ring: one circular track per replica, divided into partitions, with the members inside, grouped
// by zone.

import { formatName, formatZone } from './cluster.js';

const OUTER_RADIUS = 248;
const INNER_RADIUS = 190;
/** Above this number, adjacent partitions share a bar, which shows their worst state. */
const BARS_MAX = 512;
/** Above this number of bars, adjacent bars in the same state merge into one arc. */
const SEPARATE_BARS_MAX = 300;
/** The gap at the top for the zone letters, in degrees. */
const GAP_DEGREES = 8;
/** The precedence of states when partitions share a bar, lowest first. */
const STATE_PRECEDENCE = ['', 'full', 'moving', 'lost', 'half', 'none'];

const toRadians = (degrees) => ((degrees - 90) * Math.PI) / 180;
const polarToXy = (radius, degrees) => [
  radius * Math.cos(toRadians(degrees)),
  radius * Math.sin(toRadians(degrees)),
];
const formatPoint = (radius, degrees) =>
  String(polarToXy(radius, degrees).map((coordinate) => coordinate.toFixed(1)));
const arcPath = (radius, from, to) =>
  `M${formatPoint(radius, from)}A${radius} ${radius} 0 ${to - from > 180 ? 1 : 0} 1 ` +
  formatPoint(radius, to);
const truncate = (text) =>
  Array.from(text).length > 14 ? `${Array.from(text).slice(0, 13).join('')}…` : text;

/** Returns a zone's color class; colors repeat after six zones. @param {number} zone @returns {string} */
export const zoneColorClass = (zone) => `z${zone % 6}`;

/** @param {string} tag @param {object} attributes @param {string} [text] @returns {SVGElement} */
export function svgElement(tag, attributes, text = '') {
  const node = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, String(value));
  node.textContent = text;
  return node;
}

/** Returns an icon path. @param {string} state @param {number} x @param {number} y @param {number} r */
function iconPath(state, x, y, r) {
  if (state === 'down') return `M${x - r} ${y - r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`;
  if (state === 'disputed') return `M${x} ${y - r}l${r * 1.1} ${2 * r}h${-2.2 * r}z`;
  const half =
    state === 'starting' ? `M${x} ${y - r + 1.6}a${r - 1.6} ${r - 1.6} 0 0 1 0 ${2 * r - 3.2}z` : '';
  return `M${x - r} ${y}a${r} ${r} 0 1 1 ${2 * r} 0a${r} ${r} 0 1 1 ${-2 * r} 0${half}`;
}

/** Returns a replica's bar width: full, half, or a thin line if it is unreachable. @param {string} state */
const barStyle = (state) => ({ up: 'full', disputed: 'half', starting: 'half' })[state] ?? 'none';
/** @param {object} member @returns {string} the CSS classes of its replicas */
const replicaClasses = ({ zone, state }) => `${zoneColorClass(zone)} ${barStyle(state)}`;

export class Ring {
  /**
   * @param {SVGSVGElement} svg
   * @param {{onPartition: (partition: ?number, isPinned: boolean) => void,
   *   onMember: (index: ?number) => void}} listener receives hover and selection events
   */
  constructor(svg, listener) {
    this.svg = svg;
    this.listener = listener;
    this.partitionCount = 0;
    this.layers = {};
    for (const layer of ['tracks', 'rim', 'moves', 'highlight', 'selection', 'links', 'members']) {
      this.layers[layer] = svg.appendChild(svgElement('g', { class: layer }));
    }
    svg.addEventListener(
      'pointermove',
      (event) => event.pointerType === 'mouse' && this.onPointer(event, false),
    );
    svg.addEventListener('click', (event) => this.onPointer(event, true));
    svg.addEventListener('pointerleave', () => {
      listener.onPartition(null, false);
      listener.onMember(null);
    });
    svg.addEventListener('keydown', (event) => this.onKeyDown(event));
  }

  /** @param {MouseEvent} event @param {boolean} isPinned */
  onPointer(event, isPinned) {
    const { member } = event.target.dataset;
    this.listener.onMember(member ? Number(member) : null);
    const box = this.svg.getBoundingClientRect();
    const x = (event.clientX - box.left) / box.width - 0.5;
    const y = (event.clientY - box.top) / box.height - 0.5;
    const fraction =
      ((((Math.atan2(y, x) * 180) / Math.PI + 450) % 360) - GAP_DEGREES / 2) / (360 - GAP_DEGREES);
    const isOnRing = Math.hypot(x, y) * 524 > INNER_RADIUS - 12;
    const partition = Math.min(
      this.partitionCount - 1,
      Math.max(0, Math.floor(fraction * this.partitionCount)),
    );
    if (isOnRing || !isPinned)
      this.listener.onPartition(isOnRing && this.partitionCount ? partition : null, isPinned);
  }

  /** @param {KeyboardEvent} event */
  onKeyDown(event) {
    const current = this.partition ?? 0;
    const pageStep = this.partitionCount / 8;
    const steps = {
      ArrowRight: 1,
      ArrowUp: 1,
      ArrowLeft: -1,
      ArrowDown: -1,
      PageUp: pageStep,
      PageDown: -pageStep,
    };
    const step = { ...steps, Home: -current, End: -current - 1 }[event.key];
    if (step === undefined) return;
    event.preventDefault();
    this.listener.onPartition((current + step + this.partitionCount) % this.partitionCount, true);
  }

  /** Redraws the ring if it changed. @param {ReturnType<import('./cluster.js').analyze>} cluster */
  render(cluster) {
    const { overview, members, partitions } = cluster;
    this.cluster = cluster;
    /** Enlarges the labels on narrow screens. */
    this.scale = this.svg.getBoundingClientRect().width < 440 ? 1.4 : 1;
    const states = members.map(({ id, zone, state }) => [id, zone, state]);
    const key = JSON.stringify([this.scale, overview.ring.epoch, overview.change?.epoch, states]);
    if (key === this.renderedKey) return;
    this.renderedKey = key;
    this.partitionCount = partitions;
    this.svg.setAttribute('aria-valuemax', String(partitions - 1));
    this.drawTracks();
    this.drawMembers();
  }

  /**
   * Returns a partition's primaries, sorted by zone so that each zone stays on one track if possible.
   * @param {number} partition @param {number[]} [primaries] @returns {object[]}
   */
  primariesOf(partition, primaries = this.cluster.overview.ring.primaries) {
    const { factor, members } = this.cluster;
    return primaries
      .slice(partition * factor, (partition + 1) * factor)
      .map((index) => members[index])
      .sort((a, b) => a.zone - b.zone || a.index - b.index);
  }

  /** @param {number} track @returns {number} the radius of the track's center line */
  radius(track) {
    return OUTER_RADIUS - ((OUTER_RADIUS - INNER_RADIUS) / this.cluster.factor) * (track + 0.5);
  }

  /** @param {number} first @param {number} [last] partitions @returns {[number, number]} degrees */
  angles(first, last = first) {
    const bars = Math.min(this.partitionCount, BARS_MAX);
    const width = (360 - GAP_DEGREES) / bars;
    const padding = bars > SEPARATE_BARS_MAX ? 0 : Math.min(0.11 * width, 0.35);
    const bar = (partition) => Math.floor((partition * bars) / this.partitionCount);
    return [
      GAP_DEGREES / 2 + bar(first) * width + padding,
      GAP_DEGREES / 2 + (bar(last) + 1) * width - padding,
    ];
  }

  /**
   * Draws bars into a layer, as one path for each class.
   * @param {string} layer
   * @param {(member: object, partition: number, track: number) => string} classify returns CSS classes, or ''
   */
  drawBars(layer, classify) {
    const { factor } = this.cluster;
    const partitionsPerBar = this.partitionCount / Math.min(this.partitionCount, BARS_MAX);
    const rank = (classes) => STATE_PRECEDENCE.indexOf(classes.split(' ').at(-1));
    const rows = Array.from({ length: factor }, () => []);
    for (let partition = 0; partition < this.partitionCount; partition += 1) {
      this.primariesOf(partition).forEach((member, track) => {
        const [bar, classes] = [Math.floor(partition / partitionsPerBar), classify(member, partition, track)];
        if (rank(classes) >= rank(rows[track][bar] ?? '')) rows[track][bar] = classes;
      });
    }
    const paths = {};
    rows.forEach((row, track) => {
      let first = 0;
      row.forEach((classes, bar) => {
        if (row.length > SEPARATE_BARS_MAX && classes === row[bar + 1]) return;
        const radius = layer === 'rim' ? OUTER_RADIUS + 6 : this.radius(track);
        const path = arcPath(radius, ...this.angles(first * partitionsPerBar, bar * partitionsPerBar));
        if (classes) paths[classes] = (paths[classes] ?? '') + path;
        first = bar + 1;
      });
    });
    const width = (OUTER_RADIUS - INNER_RADIUS) / factor - 4;
    const widths = { full: width, half: width / 2.4, moving: width / 2.4, none: 1.5, lost: 4 };
    const bars = Object.entries(paths).map(([classes, d]) => {
      return svgElement('path', { class: classes, d, 'stroke-width': widths[classes.split(' ').at(-1)] });
    });
    this.layers[layer].replaceChildren(...bars);
  }

  drawTracks() {
    const { factor, overview, zones } = this.cluster;
    const trackZones = Array.from({ length: factor }, () => new Set());
    const reachableCounts = Array.from({ length: this.partitionCount }, (_, partition) => {
      const primaries = this.primariesOf(partition);
      primaries.forEach(({ zone }, track) => trackZones[track].add(zone));
      return primaries.filter(({ state }) => barStyle(state) !== 'none').length;
    });
    /** True if each track corresponds to exactly one zone. */
    this.hasTrackPerZone = zones.length > 1 && trackZones.every(({ size }) => size === 1);
    // With more zones than replicas, per-zone colors are only noise.
    const isMonochrome = !this.hasTrackPerZone && zones.length > factor;
    this.drawBars('tracks', (member) => (isMonochrome ? barStyle(member.state) : replicaClasses(member)));
    trackZones.forEach(([zone], track) => {
      const attributes = { class: 'letter', y: 4.5 - this.radius(track) };
      if (this.hasTrackPerZone) this.layers.tracks.append(svgElement('text', attributes, zones[zone].letter));
    });

    /** The lowest reachable replica count, whether every partition has that count, and an example. */
    this.minReachable = Math.min(...reachableCounts);
    this.isUniform = reachableCounts.every((replicas) => replicas === this.minReachable);
    this.worstPartition = Math.max(
      reachableCounts.indexOf(this.minReachable),
      reachableCounts.indexOf(this.minReachable, this.partitionCount / 7),
    );
    this.drawBars('rim', (_, partition, track) => {
      return track === 0 && reachableCounts[partition] < overview.ring.read ? 'lost' : '';
    });
    // Mark the replicas that move in a ring transition. Doubling the partition count moves none.
    const next = overview.change?.primaries ?? [];
    const hasSamePartitionCount = next.length === this.partitionCount * factor;
    this.drawBars('moves', (member, partition, track) => {
      return hasSamePartitionCount && this.primariesOf(partition, next)[track] !== member ? 'moving' : '';
    });
  }

  /** Draws the members grouped by zone, with names if they fit. */
  drawMembers() {
    const { zones } = this.cluster;
    const hasNames = zones.length <= 4 && zones.every(({ members }) => members.length <= 4);
    // Three zones form a triangle, which must shift down to look centered.
    const offsetY = zones.length === 3 ? 20 : 0;
    /** The left and right anchor points for links to each member. */
    this.anchors = [];
    this.layers.members.replaceChildren();
    zones.forEach((zone, index) => {
      const [x, y] =
        zones.length === 1 ? [0, 0] : polarToXy(hasNames ? 112 : 98, (360 / zones.length) * index);
      if (hasNames) this.drawNamedMembers(zone, x, y + offsetY + 9);
      else this.drawMemberDots(zone, x, y + offsetY - 6);
    });
  }

  /**
   * @param {string} label @param {number} x @param {number} y
   * @param {object} [extraAttributes] @returns {Element}
   */
  drawLabel(label, x, y, extraAttributes = { class: 'zone' }) {
    const attributes = { x, y: y + 5 * this.scale, 'font-size': 14 * this.scale, ...extraAttributes };
    return this.layers.members.appendChild(svgElement('text', attributes, truncate(label)));
  }

  /** @param {object} member @param {number} x @param {number} y @param {number} radius */
  drawIcon({ zone, state, index }, x, y, radius) {
    const d = iconPath(state, x, y, radius);
    this.layers.members.append(
      svgElement('path', { class: `dot ${zoneColorClass(zone)} ${state}`, d, 'data-member': index }),
    );
  }

  /** @param {object} zone @param {number} x @param {number} y the group's center */
  drawNamedMembers({ name: title, members }, x, y) {
    const { scale } = this;
    const left = Math.round(x - Math.max(...members.map(({ id }) => truncate(id).length)) * 3.8 * scale);
    const top = y - (members.length - 1) * 12 * scale;
    this.drawLabel(formatZone(title), left - 5 * scale, top - 22 * scale);
    members.forEach((member, row) => {
      const rowY = top + row * 24 * scale;
      const text = this.drawLabel(member.id, left + 12 * scale, rowY, { 'data-member': member.index });
      const right = left + 17 * scale + text.getComputedTextLength();
      this.anchors[member.index] = [left - 9 * scale, right].map((end) => [end, rowY]);
      this.drawIcon(member, left, rowY, 5 * scale);
    });
  }

  /** @param {object} zone @param {number} x @param {number} y the group's center */
  drawMemberDots({ name: title, letter, members }, x, y) {
    const spacing = Math.min(7.6, 60 / Math.sqrt(members.length));
    members.forEach((member, row) => {
      const [dx, dy] = polarToXy(spacing * Math.sqrt(row + 0.5), row * 137.508);
      const position = [Math.round(x + dx), Math.round(y + dy)];
      this.anchors[member.index] = [position, position];
      this.drawIcon(member, ...position, member.state === 'up' ? 3.6 : 5);
    });
    const label = this.cluster.zones.length > 5 ? letter : formatZone(title);
    this.drawLabel(label, x, y + spacing * Math.sqrt(members.length) + 12, { class: 'zone middle' });
  }

  /** Links a partition to its primaries. @param {number} partition */
  select(partition) {
    this.partition = partition;
    const [from, to] = this.angles(partition);
    const [a, b, outer, inner] = [from - 0.6, to + 0.6, OUTER_RADIUS + 1, INNER_RADIUS - 1];
    const d =
      `${arcPath(outer, a, b)}L${formatPoint(inner, b)}` +
      `A${inner} ${inner} 0 0 0 ${formatPoint(inner, a)}Z`;
    this.layers.selection.replaceChildren(svgElement('path', { d }));
    const middle = (from + to) / 2;
    const [x] = polarToXy(inner, middle);
    const primaries = this.primariesOf(partition);
    const links = primaries.map((member) => {
      // A link attaches on the nearer side, so that it does not cross a name.
      const [left, right] = this.anchors[member.index];
      const side = x > (left[0] + right[0]) / 2 ? 1 : -1;
      const [endX, endY] = side > 0 ? right : left;
      const bend = left === right ? 0 : side * Math.min(50, Math.abs(x - endX) / 2);
      const d =
        `M${formatPoint(inner, middle)}C${formatPoint(inner * 0.75, middle)} ` +
        `${endX + bend} ${endY} ${endX} ${endY}`;
      return svgElement('path', { class: replicaClasses(member), d });
    });
    this.layers.links.replaceChildren(...links);
    this.svg.setAttribute('aria-valuenow', String(partition));
    const labels = primaries.map(({ id, stateLabel }) => `${formatName(id)}, ${stateLabel}`);
    this.svg.setAttribute('aria-valuetext', `Partition ${partition}: ${labels.join('; ')}`);
  }

  /** Highlights the members' replicas. @param {Set<number>} indexes */
  highlight(indexes) {
    this.svg.classList.toggle('highlighting', indexes.size > 0);
    for (const node of this.layers.members.children) {
      node.classList.toggle('highlighted', indexes.has(Number(node.dataset.member || -1)));
    }
    this.layers.highlight.replaceChildren();
    if (indexes.size === 0) return;
    this.drawBars('highlight', (member) => (indexes.has(member.index) ? replicaClasses(member) : ''));
  }
}
