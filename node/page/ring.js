// Draws the ring: one circle per replica, divided into partitions, with the members inside, grouped by zone.

import { name, zoneName } from './cluster.js';

const OUTER = 248;
const INNER = 190;
/** Above this number, adjacent partitions share a bar, which shows their worst state. */
const BARS_MAX = 512;
/** Above this number of bars, adjacent bars in the same state merge into one arc. */
const APART_MAX = 300;
/** The gap at the top for the zone letters, in degrees. */
const GAP = 8;
/** The precedence of states when partitions share a bar, lowest first. */
const RANKS = ['', 'full', 'moving', 'lost', 'half', 'none'];

const turn = (degrees) => ((degrees - 90) * Math.PI) / 180;
const point = (radius, degrees) => [radius * Math.cos(turn(degrees)), radius * Math.sin(turn(degrees))];
const at = (radius, degrees) => String(point(radius, degrees).map((part) => part.toFixed(1)));
const arc = (radius, from, to) =>
  `M${at(radius, from)}A${radius} ${radius} 0 ${to - from > 180 ? 1 : 0} 1 ${at(radius, to)}`;
const cut = (text) => (Array.from(text).length > 14 ? `${Array.from(text).slice(0, 13).join('')}…` : text);

/** Returns a zone's color class; colors repeat after six zones. @param {number} zone @returns {string} */
export const hue = (zone) => `z${zone % 6}`;

/** @param {string} tag @param {object} attributes @param {string} [text] @returns {SVGElement} */
export function draw(tag, attributes, text = '') {
  const node = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, String(value));
  node.textContent = text;
  return node;
}

/** Returns an icon path. @param {string} state @param {number} x @param {number} y @param {number} r */
function sign(state, x, y, r) {
  if (state === 'down') return `M${x - r} ${y - r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`;
  if (state === 'disputed') return `M${x} ${y - r}l${r * 1.1} ${2 * r}h${-2.2 * r}z`;
  const half =
    state === 'starting' ? `M${x} ${y - r + 1.6}a${r - 1.6} ${r - 1.6} 0 0 1 0 ${2 * r - 3.2}z` : '';
  return `M${x - r} ${y}a${r} ${r} 0 1 1 ${2 * r} 0a${r} ${r} 0 1 1 ${-2 * r} 0${half}`;
}

/** Returns a replica's bar width: full, half, or a thin line if it is unreachable. @param {string} state */
const amount = (state) => ({ up: 'full', disputed: 'half', starting: 'half' })[state] ?? 'none';
/** @param {object} member @returns {string} the CSS classes of its replicas */
const classOf = ({ zone, state }) => `${hue(zone)} ${amount(state)}`;

export class Ring {
  /**
   * @param {SVGSVGElement} svg
   * @param {{partition: (partition: ?number, pinned: boolean) => void, member: (index: ?number) => void}}
   *   listener receives hover and selection events
   */
  constructor(svg, listener) {
    this.svg = svg;
    this.listener = listener;
    this.count = 0;
    this.layers = {};
    for (const layer of ['lanes', 'rim', 'moves', 'marked', 'needle', 'links', 'members']) {
      this.layers[layer] = svg.appendChild(draw('g', { class: layer }));
    }
    svg.addEventListener('pointermove', (event) => event.pointerType === 'mouse' && this.point(event, false));
    svg.addEventListener('click', (event) => this.point(event, true));
    svg.addEventListener('pointerleave', () => {
      listener.partition(null, false);
      listener.member(null);
    });
    svg.addEventListener('keydown', (event) => this.step(event));
  }

  /** @param {MouseEvent} event @param {boolean} pinned */
  point(event, pinned) {
    const { member } = event.target.dataset;
    this.listener.member(member ? Number(member) : null);
    const box = this.svg.getBoundingClientRect();
    const x = (event.clientX - box.left) / box.width - 0.5;
    const y = (event.clientY - box.top) / box.height - 0.5;
    const part = ((((Math.atan2(y, x) * 180) / Math.PI + 450) % 360) - GAP / 2) / (360 - GAP);
    const within = Math.hypot(x, y) * 524 > INNER - 12;
    const partition = Math.min(this.count - 1, Math.max(0, Math.floor(part * this.count)));
    if (within || !pinned) this.listener.partition(within && this.count ? partition : null, pinned);
  }

  /** @param {KeyboardEvent} event */
  step(event) {
    const now = this.partition ?? 0;
    const leap = this.count / 8;
    const steps = { ArrowRight: 1, ArrowUp: 1, ArrowLeft: -1, ArrowDown: -1, PageUp: leap, PageDown: -leap };
    const step = { ...steps, Home: -now, End: -now - 1 }[event.key];
    if (step === undefined) return;
    event.preventDefault();
    this.listener.partition((now + step + this.count) % this.count, true);
  }

  /** Redraws the ring if it changed. @param {ReturnType<import('./cluster.js').analyze>} cluster */
  show(cluster) {
    const { overview, members, partitions } = cluster;
    this.cluster = cluster;
    /** Enlarges the labels on narrow screens. */
    this.scale = this.svg.getBoundingClientRect().width < 440 ? 1.4 : 1;
    const states = members.map(({ id, zone, state }) => [id, zone, state]);
    const now = JSON.stringify([this.scale, overview.ring.epoch, overview.change?.epoch, states]);
    if (now === this.drawn) return;
    this.drawn = now;
    this.count = partitions;
    this.svg.setAttribute('aria-valuemax', String(partitions - 1));
    this.lanes();
    this.centre();
  }

  /**
   * Returns a partition's primaries, sorted by zone so that each zone keeps to one circle where possible.
   * @param {number} partition @param {number[]} [primaries] @returns {object[]}
   */
  holders(partition, primaries = this.cluster.overview.ring.primaries) {
    const { factor, members } = this.cluster;
    return primaries
      .slice(partition * factor, (partition + 1) * factor)
      .map((index) => members[index])
      .sort((a, b) => a.zone - b.zone || a.index - b.index);
  }

  /** @param {number} lane @returns {number} the radius of the lane's center line */
  radius(lane) {
    return OUTER - ((OUTER - INNER) / this.cluster.factor) * (lane + 0.5);
  }

  /** @param {number} first @param {number} [last] partitions @returns {[number, number]} degrees */
  angles(first, last = first) {
    const bars = Math.min(this.count, BARS_MAX);
    const width = (360 - GAP) / bars;
    const space = bars > APART_MAX ? 0 : Math.min(0.11 * width, 0.35);
    const bar = (partition) => Math.floor((partition * bars) / this.count);
    return [GAP / 2 + bar(first) * width + space, GAP / 2 + (bar(last) + 1) * width - space];
  }

  /**
   * Draws bars into a layer, as one path for each class.
   * @param {string} layer
   * @param {(member: object, partition: number, lane: number) => string} classify returns CSS classes, or ''
   */
  paint(layer, classify) {
    const { factor } = this.cluster;
    const share = this.count / Math.min(this.count, BARS_MAX);
    const rank = (classes) => RANKS.indexOf(classes.split(' ').at(-1));
    const rows = Array.from({ length: factor }, () => []);
    for (let partition = 0; partition < this.count; partition += 1) {
      this.holders(partition).forEach((member, lane) => {
        const [bar, classes] = [Math.floor(partition / share), classify(member, partition, lane)];
        if (rank(classes) >= rank(rows[lane][bar] ?? '')) rows[lane][bar] = classes;
      });
    }
    const paths = {};
    rows.forEach((row, lane) => {
      let first = 0;
      row.forEach((classes, bar) => {
        if (row.length > APART_MAX && classes === row[bar + 1]) return;
        const radius = layer === 'rim' ? OUTER + 6 : this.radius(lane);
        const path = arc(radius, ...this.angles(first * share, bar * share));
        if (classes) paths[classes] = (paths[classes] ?? '') + path;
        first = bar + 1;
      });
    });
    const width = (OUTER - INNER) / factor - 4;
    const widths = { full: width, half: width / 2.4, moving: width / 2.4, none: 1.5, lost: 4 };
    const bars = Object.entries(paths).map(([classes, d]) => {
      return draw('path', { class: classes, d, 'stroke-width': widths[classes.split(' ').at(-1)] });
    });
    this.layers[layer].replaceChildren(...bars);
  }

  lanes() {
    const { factor, overview, zones } = this.cluster;
    const laneZones = Array.from({ length: factor }, () => new Set());
    const within = Array.from({ length: this.count }, (_, partition) => {
      const holders = this.holders(partition);
      holders.forEach(({ zone }, lane) => laneZones[lane].add(zone));
      return holders.filter(({ state }) => amount(state) !== 'none').length;
    });
    /** True if each circle corresponds to exactly one zone. */
    this.plain = zones.length > 1 && laneZones.every(({ size }) => size === 1);
    // With more zones than replicas, per-zone colors are only noise.
    const isMonochrome = !this.plain && zones.length > factor;
    this.paint('lanes', (member) => (isMonochrome ? amount(member.state) : classOf(member)));
    laneZones.forEach(([zone], lane) => {
      const place = { class: 'letter', y: 4.5 - this.radius(lane) };
      if (this.plain) this.layers.lanes.append(draw('text', place, zones[zone].letter));
    });

    /** The lowest reachable replica count, whether all partitions have it, and one that does. */
    this.least = Math.min(...within);
    this.even = within.every((replicas) => replicas === this.least);
    this.worst = Math.max(within.indexOf(this.least), within.indexOf(this.least, this.count / 7));
    this.paint('rim', (_, partition, lane) => {
      return lane === 0 && within[partition] < overview.ring.read ? 'lost' : '';
    });
    // Mark the replicas that move in a ring transition. Doubling the partition count moves none.
    const next = overview.change?.primaries ?? [];
    const same = next.length === this.count * factor;
    this.paint('moves', (member, partition, lane) => {
      return same && this.holders(partition, next)[lane] !== member ? 'moving' : '';
    });
  }

  /** Draws the members grouped by zone, with names if they fit. */
  centre() {
    const { zones } = this.cluster;
    const named = zones.length <= 4 && zones.every(({ members }) => members.length <= 4);
    // Three zones form a triangle, which must shift down to classify centered.
    const down = zones.length === 3 ? 20 : 0;
    /** The left and right anchor points for links to each member. */
    this.places = [];
    this.layers.members.replaceChildren();
    zones.forEach((zone, index) => {
      const [x, y] = zones.length === 1 ? [0, 0] : point(named ? 112 : 98, (360 / zones.length) * index);
      if (named) this.names(zone, x, y + down + 9);
      else this.dots(zone, x, y + down - 6);
    });
  }

  /** @param {string} label @param {number} x @param {number} y @param {object} [more] @returns {Element} */
  write(label, x, y, more = { class: 'zone' }) {
    const place = { x, y: y + 5 * this.scale, 'font-size': 14 * this.scale, ...more };
    return this.layers.members.appendChild(draw('text', place, cut(label)));
  }

  /** @param {object} member @param {number} x @param {number} y @param {number} radius */
  dot({ zone, state, index }, x, y, radius) {
    const d = sign(state, x, y, radius);
    this.layers.members.append(draw('path', { class: `dot ${hue(zone)} ${state}`, d, 'data-member': index }));
  }

  /** @param {object} zone @param {number} x @param {number} y the group's center */
  names({ name: title, members }, x, y) {
    const { scale } = this;
    const left = Math.round(x - Math.max(...members.map(({ id }) => cut(id).length)) * 3.8 * scale);
    const top = y - (members.length - 1) * 12 * scale;
    this.write(zoneName(title), left - 5 * scale, top - 22 * scale);
    members.forEach((member, row) => {
      const here = top + row * 24 * scale;
      const text = this.write(member.id, left + 12 * scale, here, { 'data-member': member.index });
      const right = left + 17 * scale + text.getComputedTextLength();
      this.places[member.index] = [left - 9 * scale, right].map((end) => [end, here]);
      this.dot(member, left, here, 5 * scale);
    });
  }

  /** @param {object} zone @param {number} x @param {number} y the group's center */
  dots({ name: title, letter, members }, x, y) {
    const space = Math.min(7.6, 60 / Math.sqrt(members.length));
    members.forEach((member, row) => {
      const [dx, dy] = point(space * Math.sqrt(row + 0.5), row * 137.508);
      const place = [Math.round(x + dx), Math.round(y + dy)];
      this.places[member.index] = [place, place];
      this.dot(member, ...place, member.state === 'up' ? 3.6 : 5);
    });
    const label = this.cluster.zones.length > 5 ? letter : zoneName(title);
    this.write(label, x, y + space * Math.sqrt(members.length) + 12, { class: 'zone middle' });
  }

  /** Links a partition to its primaries. @param {number} partition */
  select(partition) {
    this.partition = partition;
    const [from, to] = this.angles(partition);
    const [a, b, high, low] = [from - 0.6, to + 0.6, OUTER + 1, INNER - 1];
    const d = `${arc(high, a, b)}L${at(low, b)}A${low} ${low} 0 0 0 ${at(low, a)}Z`;
    this.layers.needle.replaceChildren(draw('path', { d }));
    const middle = (from + to) / 2;
    const [x] = point(low, middle);
    const holders = this.holders(partition);
    const links = holders.map((member) => {
      // A link attaches on the nearer side, so that it does not cross a name.
      const [left, right] = this.places[member.index];
      const side = x > (left[0] + right[0]) / 2 ? 1 : -1;
      const [endX, endY] = side > 0 ? right : left;
      const bend = left === right ? 0 : side * Math.min(50, Math.abs(x - endX) / 2);
      const d = `M${at(low, middle)}C${at(low * 0.75, middle)} ${endX + bend} ${endY} ${endX} ${endY}`;
      return draw('path', { class: classOf(member), d });
    });
    this.layers.links.replaceChildren(...links);
    this.svg.setAttribute('aria-valuenow', String(partition));
    const labels = holders.map(({ id, stateLabel }) => `${name(id)}, ${stateLabel}`);
    this.svg.setAttribute('aria-valuetext', `Partition ${partition}: ${labels.join('; ')}`);
  }

  /** Highlights the members' replicas. @param {Set<number>} marked */
  mark(marked) {
    this.svg.classList.toggle('marking', marked.size > 0);
    for (const node of this.layers.members.children) {
      node.classList.toggle('lit', marked.has(Number(node.dataset.member || -1)));
    }
    this.layers.marked.replaceChildren();
    if (marked.size === 0) return;
    this.paint('marked', (member) => (marked.has(member.index) ? classOf(member) : ''));
  }
}
