// Tests the page in Debian's `chromium`. `node run.mjs DIRECTORY [NAME]` writes screenshots to the directory;
// NAME is a regular expression that selects tests.
import assert from 'node:assert/strict';
import { mkdirSync, readFileSync, readdirSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { Traffic } from '../traffic.js';
import { Browser, until } from './browser.mjs';
import { fixtures, serve } from './serve.mjs';

const BYTES_MAX = 100_000;
const ELEMENTS_MAX = 2000;
const UPDATE_MS_MAX = 50;
/** The time within which a change must be visible. */
const UPDATE_TIMEOUT_MS = 5000;

const directory = process.argv[2];
if (!directory) {
  console.error('usage: node run.mjs SCREENSHOT_DIRECTORY [NAME]');
  process.exit(2);
}
mkdirSync(directory, { recursive: true });
let server = await serve();
const { port } = server;
const browser = await Browser.start();

/** @param {unknown} condition @param {string} message */
const check = (condition, message) => {
  if (!condition) throw new Error(message);
};
/** @param {string} id @returns {Promise<string>} the element's text */
const textOf = (id) => browser.evaluate(`document.getElementById('${id}').textContent`);
/** @param {string} name @param {object} [options] */
const open = async (name, options) => {
  await browser.open(`http://127.0.0.1:${port}/${name}/`, options);
  await browser.until("!document.getElementById('headline').textContent.startsWith('Loading')");
};
/** @param {string} expected the text to wait for @param {number} [timeout] */
const waitForHeadline = (expected, timeout = UPDATE_TIMEOUT_MS) => {
  return browser.until(
    `document.getElementById('headline').textContent.includes(${JSON.stringify(expected)})`,
    timeout,
  );
};
const screenshot = (name, isFullPage) => browser.screenshot(join(directory, `${name}.png`), isFullPage);
/** @param {string} name @returns {object} */
const readFixture = (name) =>
  JSON.parse(readFileSync(new URL(`../fixtures/${name}.json`, import.meta.url), 'utf8'));
/** @param {string} name @returns {object} */
const lastOverview = (name) => readFixture(name).cluster.at(-1);
/** @param {string} id of a table @returns {Promise<string[]>} its visible rows, without the heading */
const rowsOf = (id) =>
  browser.evaluate(
    `[...document.querySelectorAll('#${id} :is(tbody, tfoot) tr')].filter((row) => row.checkVisibility())` +
      ".map((row) => row.innerText.replace(/\\s+/g, ' '))",
  );
/** Returns script errors and content security policy violations. @returns {string[]} */
const browserErrors = () =>
  browser.events
    .filter(({ method }) => method === 'Runtime.exceptionThrown' || method === 'Log.entryAdded')
    .map(({ params }) => JSON.stringify(params).slice(0, 300));

/** @param {string} id @param {string} expected the text to wait for */
const waitForText = (id, expected) =>
  browser.until(`document.getElementById('${id}').textContent.includes(${JSON.stringify(expected)})`);
/** @param {string} selector */
const click = (selector) => browser.evaluate(`document.querySelector('${selector}').click()`);
/** @param {string} key */
const lookUp = async (key) => {
  await browser.evaluate(`document.querySelector('[name=key]').value = '${key}'`);
  await click('form button');
};
/** @param {string} member @param {object} fields @returns {object} a replica in a lookup result */
const replica = (member, fields) => ({ member, zone: 'a', role: 'primary', ...fields });
/** @returns {object} a member with request totals */
const sample = (id, uptimeMs, total, latency = [], errors = []) => ({
  id,
  status: { requests: { uptime_ms: uptimeMs, total, latency, errors } },
});
const countRequests = () => server.requests.filter((line) => /^POST .*buckets$/.test(line)).length;

const tests = {
  'p99.9 comes from the merged histogram of the window': () => {
    for (const [slow, expected] of [
      [2, 500],
      [3, 50_000],
    ]) {
      const traffic = new Traffic();
      traffic.record([sample('a', 1000, 70, [[null, 70]]), sample('b', 9000, 0)], 0);
      assert.equal(traffic.summary(), null);
      const fast = sample('a', 3000, 2070 - slow, [
        [500, 2000 - slow],
        [null, 70],
      ]);
      traffic.record([fast, sample('b', 11_000, slow, [[50_000, slow]], [['OVERLOADED', 1]])], 2000);
      assert.deepEqual(traffic.summary(), {
        ms: 2000,
        rate: 1000,
        total: 2000,
        errors: [['OVERLOADED', 1]],
        p999Us: expected,
        overflow: false,
      });
    }
  },

  'restarts, missing totals and gaps do not distort the request rate': () => {
    const traffic = new Traffic();
    const silent = { id: 'c', status: {} };
    traffic.record([sample('a', 1000, 0), sample('b', 90_000, 5000), silent], 0);
    traffic.record([sample('a', 3000, 20, [[null, 20]]), sample('b', 500, 7), silent, { id: 'd' }], 2000);
    assert.deepEqual(traffic.summary(), {
      ms: 2000,
      rate: 10,
      total: 20,
      errors: [],
      p999Us: null,
      overflow: true,
    });
    traffic.record([sample('a', 70_000, 9000)], 69_000);
    assert.equal(traffic.summary(), null);
  },

  'request rate, error rate and p99.9': async () => {
    const overview = lastOverview('healthy');
    const publish = (round) => {
      for (const status of overview.answers.slice(1)) {
        const latency = [
          [1000, 990 * round],
          [5000, 10 * round],
        ];
        const errors = [['QUORUM_NOT_MET', 5 * round]];
        status.requests = { uptime_ms: 2000 * round, total: 1000 * round, latency, errors };
      }
      server.overrides.set('healthy', overview);
    };
    publish(1);
    await open('healthy');
    await waitForText('coverage', 'Measuring… No current figures from demo-a-0.');
    publish(2);
    await waitForText('rate', '2,500per second5,000 requests in 2 s.');
    await waitForText('errors', '0.5%25 QUORUM_NOT_MET.');
    await waitForText('p999', '≤ 5 ms');
    await screenshot('requests');
  },

  'buckets are listed, and a large cluster is counted only on request': async () => {
    const before = countRequests();
    await open('healthy');
    await waitForText('bucket-rows', 'sessionslww3/2/290 minasync192,04491 GiB');
    await waitForText('count-status', 'Counted 3 min ago.');
    assert.equal(countRequests(), before);
    const listing = { buckets: [], omitted: 0, pause_ms: 0 };
    server.overrides.set('healthy/buckets', { ...listing, counting_percent: 40 });
    await click('#count-status button');
    await waitForText('count-status', 'Counting: 40%.');
    const count = { age_ms: 0, partitions_missing: 3 };
    server.overrides.set('healthy/buckets', { ...listing, count, pause_ms: 600_000 });
    await waitForText(
      'count-status',
      'The counts are too low: 3 partitions could not be read. Count again in',
    );
    assert.equal(await browser.evaluate("document.querySelector('#count-status button').disabled"), true);
    assert.equal(countRequests(), before + 1);
  },

  'usage is beside each limit, and rejected requests have their reason': async () => {
    await open('healthy');
    await waitForText('bucket-rows', '61 MiB of 100 MiB (61%)4,210/s of 4,000/s (105%)');
    const reached = "[...document.querySelectorAll('.reached')].map((cell) => cell.dataset.label)";
    assert.deepEqual(await browser.evaluate(reached), ['Rate limit']);
    assert.deepEqual(await rowsOf('top-rejected'), ['sessions VALUE_TOO_LARGE 0.25']);
  },

  'load and buckets are one click away': async () => {
    await open('healthy');
    await waitForText('top-buckets', 'carts');
    const box = (selector) => `document.querySelector('${selector}').getBoundingClientRect()`;
    for (const id of ['#buckets', '#top']) {
      await click(`nav [href="${id}"]`);
      await browser.until(`${box(id)}.top >= ${box('header')}.bottom && ${box(id)}.top < innerHeight / 2`);
      assert.ok(await browser.evaluate(`${box('nav')}.top >= 0`));
    }
  },

  'backups and restores show their progress while they run': async () => {
    const pace = { bytes_per_s: 2 ** 20, remaining_ms: 480_000 };
    const backups = [
      { activity: 'loading backup 42', percent: 60, bytes: 7 * 2 ** 30, ...pace },
      { activity: 'backing up the cluster', percent: 0, bytes: 0 },
    ];
    server.overrides.set('healthy', { ...lastOverview('healthy'), backups });
    await open('healthy');
    await waitForText('backups', 'Now loading backup 42: 60%, 7 GiB at 1 MiB/s, 8 min left.');
    await waitForText('backups', 'Now backing up the cluster: 0%, 0 B.');
    await screenshot('backups');
    server.overrides.set('healthy', lastOverview('healthy'));
    await browser.until("document.getElementById('backups').hidden");
  },

  'the footer names the product and the place of its manual': async () => {
    await open('healthy');
    assert.match(await textOf('footer'), /^Dynamo for Kubernetes.*The manual is docs\//s);
  },

  'a small cluster is counted when the page opens': async () => {
    const overview = lastOverview('healthy');
    for (const status of overview.answers) status.keys_estimate = 200;
    server.overrides.set('healthy', overview);
    const before = countRequests();
    await open('healthy');
    await waitForText('bucket-rows', 'carts');
    assert.equal(countRequests(), before + 1);
  },

  'with TLS the page explains why buckets and values are hidden': async () => {
    server.overrides.set('healthy', { ...lastOverview('healthy'), tls: true });
    const before = server.requests.length;
    await open('healthy');
    await waitForText('count-status', 'Buckets are hidden while TLS is on');
    await lookUp('cart');
    await waitForText('values-hidden', 'Values are hidden while TLS is on');
    assert.ok(!server.requests.slice(before).some((line) => line.endsWith('v1/buckets')));
  },

  'the usage page shows usage beside each limit, only for a valid token': async () => {
    const quota = { bytes: 4096, used_bytes: 4096 };
    server.overrides.set('healthy/usage Bearer valid', {
      carts: { quota, rate_limit: null, requests_per_second: 2, rejected: { QUOTA_EXCEEDED: 2 } },
      likes: { quota: null, rate_limit: 50, requests_per_second: 12, rejected: {} },
    });
    const logIn = async (token) => {
      await browser.evaluate(`document.getElementById('token').value = '${token}'`);
      await click('form button');
    };
    await browser.open(`http://127.0.0.1:${port}/healthy/usage/`);
    await browser.until("document.getElementById('login') && document.querySelector('th') !== null");
    await logIn('valid');
    await waitForText('bucket-rows', 'likes');
    assert.deepEqual(await rowsOf('buckets'), [
      'carts 4 KiB of 4 KiB none QUOTA_EXCEEDED 2/s',
      'likes none 12/s of 50/s none',
    ]);
    await screenshot('usage');
    assert.deepEqual(browserErrors(), []);
    await logIn('expired');
    await waitForText('status', 'Cannot load the usage: denied');
    assert.deepEqual(await rowsOf('buckets'), []);
    // Discard the 401 that the browser logged.
    browser.events = [];
  },

  'the load tables name the hot key, the queued bucket and the slow disk': async () => {
    await open('healthy');
    await waitForText('top-buckets', 'carts');
    assert.deepEqual(await rowsOf('top-buckets'), [
      'carts 4,210 380 0 5.2 MiB 1.4 ms 0.0 ms',
      'sessions 1,205 1,100 0.25 302 KiB 21.0 ms 18.5 ms',
    ]);
    assert.equal((await rowsOf('top-hot_keys'))[0], '9e3779b97f4a7c15 carts · hash 3,100');
    assert.equal((await rowsOf('top-large_keys'))[0], '9e3779b97f4a7c15 carts · hash 1 MiB');
    assert.equal((await rowsOf('top-sibling_keys'))[0], '3c6ef372fe94f82a carts · hash 14');
    assert.equal((await rowsOf('top-clients'))[0], '10.4.1.17 4,100');
    assert.equal((await rowsOf('top-nodes'))[0], 'demo-c-0 902 48.0 ms 310 ms');
    assert.equal(await textOf('top-missing'), '');
    await waitForText('top-hidden', 'Keys are shown as hashes because ui.mode is "read".');

    const missing = [{ member: 'demo-b-0', error: 'timed out' }];
    server.overrides.set('healthy/top', { ...readFixture('healthy').top, missing, sibling_keys: [] });
    await waitForText('top-missing', 'Incomplete: no figures from demo-b-0 (timed out).');
    assert.deepEqual(await rowsOf('top-sibling_keys'), ['No read returned siblings.']);
  },

  'with TLS the load tables have only reasons and members': async () => {
    const { nodes } = readFixture('healthy').top;
    const rejected = [{ reason: 'NOT_GRANTED', requests_per_second: 7 }];
    const top = { nodes, missing: [], hot_keys: [], large_keys: [], sibling_keys: [], rejected };
    server.overrides.set('healthy', { ...lastOverview('healthy'), tls: true });
    server.overrides.set('healthy/top', top);
    await open('healthy');
    await waitForText('top-nodes', 'demo-c-0');
    await waitForText('top-hidden', 'Keys, buckets and clients are hidden while TLS is on');
    assert.deepEqual(await rowsOf('top-hot_keys'), []);
    assert.deepEqual(await rowsOf('top-rejected'), ['all buckets NOT_GRANTED 7']);
    assert.deepEqual([await rowsOf('top-buckets'), await rowsOf('top-clients')], [[], []]);
    await screenshot('load-tls');
  },

  'the load tables are hidden while they cannot be refreshed': async () => {
    await open('healthy');
    await waitForText('top-buckets', 'carts');
    server.overrides.set('healthy/top', 503);
    await waitForText('top-missing', 'Cannot load the figures: the node is not responding.');
    assert.deepEqual(await rowsOf('top-buckets'), []);
    server.overrides.clear();
    await until(async () => (await rowsOf('top-buckets')).length === 2, 'the tables to return');
    assert.equal(await textOf('top-missing'), '');
    // Discard the 404 that the browser logged.
    browser.events = [];
  },

  'busy keys stay text, fit their column, and can be looked up unless truncated': async () => {
    const { top } = readFixture('special-characters');
    for (const options of [{ width: 360, height: 740, dark: true }, { width: 768 }, {}]) {
      await open('special-characters', options);
      await waitForText('top-hot_keys', top.hot_keys[0].key);
      await waitForText('top-clients', top.clients[0].client);
      await waitForText('top-missing', top.missing[0].error);
      const { images, overflow, keyHeight } = await browser.evaluate(`({
        images: document.querySelectorAll('img').length,
        overflow: document.getElementById('top').scrollWidth - document.getElementById('top').clientWidth,
        keyHeight: Math.max(...[...document.querySelectorAll('.key')].map((key) => key.offsetHeight)),
      })`);
      assert.deepEqual({ images, overflow }, { images: 0, overflow: 0 });
      check(keyHeight < 50, `a key is ${keyHeight} px high`);
      await screenshot(`load-${options.width ?? 'wide'}`);
    }
    assert.equal(await textOf('top-hidden'), '');
    assert.equal(await browser.evaluate("document.querySelectorAll('#top-hot_keys span.key').length"), 1);
    await click('#top-hot_keys tr:nth-child(2) button');
    await browser.until("document.querySelector('#lookup-result pre')");
    const { params } = browser.events.find((event) => event.params.request?.url.endsWith('v1/key'));
    const query = { bucket: 'carts', key_hex: '00ff0a80', everywhere: false };
    assert.deepEqual(JSON.parse(params.request.postData), query);
  },

  'a lookup in the wrong bucket names it and offers the others': async () => {
    server.overrides.set('healthy/key', { partition: 1, copies: [replica('demo-a-0', { versions: [] })] });
    await open('healthy');
    await waitForText('bucket-rows', 'carts');
    await lookUp('cart');
    await waitForText('summary', 'Key not found in bucket "default".');
    assert.equal(await textOf('suggestions'), 'Try another bucket:cartssessions');
    await screenshot('wrong-bucket');
    await click('#suggestions button');
    await waitForText('summary', 'Key not found in bucket "carts".');
  },

  'a lookup result ages, and is refreshed when a member returns': async () => {
    const versions = [{ dot: 'a/0/1', bytes: 4, age_ms: 4000, deleted: false }];
    const result = (second) => ({
      partition: 1,
      copies: [replica('demo-a-0', { versions }), replica('demo-b-0', second)],
    });
    server.overrides.set('healthy', lastOverview('zone-gone'));
    server.overrides.set('healthy/key', result({ error: 'connection refused' }));
    await open('healthy');
    await lookUp('cart');
    await waitForText('summary', 'No response from demo-b-0.');
    await waitForText('values-hidden', 'ui.mode is "read"');
    await browser.evaluate('{ const { now } = Date; Date.now = () => now() + 600_000; }');
    await waitForText('lookup-age', 'Looked up 10 min ago.');
    await waitForText('replicas', 'written 10 min ago');
    server.overrides.set('healthy/key', result({ versions }));
    server.overrides.delete('healthy');
    await waitForText('summary', 'All 2 responding replicas agree.');
  },

  'a cluster without fallback nodes does not promise hints': async () => {
    await open('data-loss');
    await waitForText(
      'tiles',
      'not usedEvery member is a replica of every partition, so there is no fallback node.',
    );
    await open('healthy');
    await waitForText('tiles', 'Hints0While a member is down');
  },

  'the served files stay within the size limit': async () => {
    const files = readdirSync(new URL('../', import.meta.url)).filter((file) =>
      /\.(html|css|js)$/.test(file),
    );
    const bytes = files.reduce(
      (sum, file) => sum + readFileSync(new URL(`../${file}`, import.meta.url)).length,
      0,
    );
    check(bytes <= BYTES_MAX, `${bytes} bytes are more than ${BYTES_MAX}`);
  },

  'a healthy cluster, and no request to another origin': async () => {
    await open('healthy');
    await waitForHeadline('All 6 members are up.');
    const urls = browser.events
      .filter(({ method }) => method === 'Network.requestWillBeSent')
      .map(({ params }) => params.request.url);
    const others = urls.filter(
      (url) => !url.startsWith(`http://127.0.0.1:${port}/healthy/`) && !url.startsWith('data:'),
    );
    check(urls.length >= 6 && others.length === 0, `requested ${others}`);
    await screenshot('healthy');
  },

  'a stopped member is reported, and only its replicas disappear': async () => {
    await open('healthy');
    const barCounts = () =>
      browser.evaluate(
        "[...document.querySelectorAll('.tracks path')].map((path) => " +
          "`${path.className.baseVal} ${path.getAttribute('d').split('M').length - 1}`).sort().join()",
      );
    check((await barCounts()) === 'z0 full 256,z1 full 256,z2 full 256', await barCounts());
    const overview = lastOverview('healthy');
    overview.members[1].error = 'connection refused';
    overview.answers = overview.answers
      .filter((status) => status.seen_by !== 1)
      .map((status) => ({ ...status, unreached: [[1, 'connection refused']], hints: [[1, 5, 900]] }));
    server.overrides.set('healthy', overview);
    await waitForHeadline('demo-b-0 is down.');
    const replicaCount = overview.ring.primaries.filter((index) => index === 1).length;
    check(
      (await barCounts()) === `z0 full 256,z1 full ${256 - replicaCount},z1 none ${replicaCount},z2 full 256`,
      await barCounts(),
    );
    check(
      (await textOf('detail')).includes('25 hinted writes are waiting for demo-b-0'),
      await textOf('detail'),
    );
    server.overrides.delete('healthy');
    await waitForHeadline('All 6 members are up.');
  },

  'a bucket over its quota is in the headline': async () => {
    await open('healthy');
    server.overrides.set('healthy', { ...lastOverview('healthy'), full_buckets: 1 });
    await waitForHeadline('1 bucket is over quota.');
    assert.equal(await textOf('detail'), 'Puts and updates are rejected there. All members are up.');
    server.overrides.delete('healthy');
    await waitForHeadline('All 6 members are up.');
  },

  'a zone outage with rising hints': async () => {
    await open('zone-gone');
    await waitForHeadline('Zone b is down.');
    await browser.until("document.querySelector('[data-tile=hints]').textContent.includes('rising')");
    await sleep(3000);
    await screenshot('zone-gone');
  },

  'a network partition between two members': async () => {
    await open('netsplit');
    await waitForHeadline('demo-a-0 and demo-b-0 cannot reach each other.');
    check((await browser.evaluate('document.title')).startsWith('▲'), 'wrong icon');
    await screenshot('netsplit');
  },

  'unreadable keys are reported in the headline': async () => {
    await open('quorum-lost');
    await waitForHeadline(
      'Some keys in 128 of 256 partitions cannot be read now, so writes that read first fail too ' +
        '(blind writes succeed).',
    );
    await screenshot('quorum-lost');
  },

  "the node's availability summary and remedy": async () => {
    for (const name of ['data-loss', 'quorum-lost', 'zone-gone', 'healthy']) {
      await open(name);
      const { sentence, command = '' } = lastOverview(name).availability;
      const detail = await textOf('detail');
      const normalize = (value) => value.toLowerCase().replace(/[.:]/g, '');
      check(
        normalize(`${await textOf('headline')} ${detail}`).includes(normalize(sentence)),
        `${name}: ${detail}`,
      );
      const shown = await browser.evaluate(
        "document.getElementById('command').hidden ? '' : document.querySelector('#command code').textContent",
      );
      check(shown === command, `${name}: ${shown}`);
      if (command) await screenshot(name);
    }
  },

  'joining members show transfer progress': async () => {
    await open('scale-out');
    await browser.until(
      "document.querySelector('[data-tile=change]').textContent.includes('186 of 255')",
      8000,
    );
    await screenshot('scale-out');
  },

  'a recovering member in dark mode': async () => {
    await open('recovering', { dark: true });
    await waitForHeadline('demo-b-1 is recovering');
    await screenshot('recovering-dark');
    await open('healthy', { dark: true });
    await screenshot('healthy-dark');
  },

  'links to other regions show their state, lag and cause': async () => {
    const isHidden = () => browser.evaluate("document.getElementById('regions').hidden");
    await open('healthy');
    assert.equal(await isHidden(), true);
    await open('regions');
    assert.equal(await isHidden(), false);
    assert.equal(
      await textOf('link-rows'),
      'apRegionUnreachabledb-ap.example.net:77047 min48,2110–' +
        'cannot connect to db-ap.example.net:7704: connection refused' +
        'usLinkeddb-us.example.net:7704140 ms1203 min ago',
    );
    await waitForText('region-status', 'sa blocks tombstone garbage collection for another 23 h.');
    await waitForText('detail', 'Link to region ap: RegionUnreachable.');
    assert.equal(await browser.evaluate('document.title'), '▲ All 6 members are up.');
    await screenshot('regions');

    const overview = lastOverview('regions');
    overview.regions.links[0] = { ...overview.regions.links[1], region: 'ap' };
    server.overrides.set('regions', overview);
    await browser.until("document.title.startsWith('●') && !document.querySelector('#regions .details')");
    overview.regions.rejects_reads = true;
    await waitForHeadline('This region is new and rejects reads');
    server.overrides.clear();
    await open('regions', { width: 390, height: 844 });
    await screenshot('regions-phone');
  },

  'text from other regions is not parsed as markup': async () => {
    const markup = '<img src=x onerror="window.broken=1">';
    const overview = lastOverview('regions');
    const { regions } = overview;
    Object.assign(regions.links[0], { region: markup, address: markup, message: markup });
    regions.removed[0].region = markup;
    server.overrides.set('regions', overview);
    await open('regions');
    assert.equal((await textOf('regions')).split(markup).length - 1, 4);
    assert.ok((await textOf('detail')).includes(markup));
    assert.equal(await browser.evaluate("document.querySelectorAll('img').length"), 0);
  },

  'a node without a ring shows the bootstrap command': async () => {
    await open('no-ring');
    check((await textOf('command')).includes('dynamoctl bootstrap'), 'the bootstrap command is missing');
    await screenshot('no-ring');
  },

  'partitions can be selected by mouse and keyboard': async () => {
    await open('healthy');
    const box = await browser.evaluate(
      "(({ x, y, width }) => ({ x, y, width }))(document.getElementById('ring').getBoundingClientRect())",
    );
    await browser.mouse(box.x + box.width * 0.94, box.y + box.width / 2);
    await browser.until("document.querySelector('#partition h3').textContent === 'Partition 62'");
    await screenshot('partition', false);
    await browser.evaluate("document.getElementById('ring').focus()");
    for (const type of ['keyDown', 'keyUp']) {
      await browser.send('Input.dispatchKeyEvent', {
        type,
        key: 'ArrowRight',
        code: 'ArrowRight',
        windowsVirtualKeyCode: 39,
      });
    }
    const value = await browser.evaluate("document.getElementById('ring').getAttribute('aria-valuetext')");
    check(value.startsWith('Partition 63: demo-a-'), value);
    await browser.until("document.getElementById('merkle-status').textContent.includes('are equal')");
    const repairButton = "document.querySelector('#merkle-status button')";
    check(await browser.evaluate(`${repairButton}.hidden`), 'a read-only page has a repair button');
    await screenshot('merkle-status', false);
    const { x, y } = await browser.evaluate(
      "document.querySelector('.dot').getBoundingClientRect().toJSON()",
    );
    await browser.mouse(x + 5, y + 5);
    check(
      await browser.evaluate("document.querySelectorAll('.highlight path').length === 1"),
      'the partitions of the member are not highlighted',
    );
    await screenshot('member', false);
  },

  'repair in write mode': async () => {
    server.overrides.set('healthy', { ...lastOverview('healthy'), mode: 'write' });
    await open('healthy');
    await browser.evaluate("document.getElementById('ring').focus()");
    await browser.send('Input.dispatchKeyEvent', { type: 'keyDown', key: 'End', windowsVirtualKeyCode: 35 });
    await browser.until("!document.querySelector('#merkle-status button').hidden");
    await browser.evaluate("document.querySelector('#merkle-status button').click()");
    await browser.until("document.getElementById('merkle-status').textContent.includes('Repair finished')");
    server.overrides.delete('healthy');
  },

  'a lookup shows concurrent versions and a stale replica': async () => {
    await open('healthy');
    await browser.evaluate(
      "document.querySelector('[name=key]').value = 'cart'; document.querySelector('form button').click()",
    );
    await browser.until("document.querySelector('#lookup-result .gap')");
    const rows = await browser.evaluate(
      "[...document.querySelectorAll('#lookup-result tr')].map((row) => row.innerText.replace(/\\s+/g, ' '))",
    );
    const barCounts = JSON.parse(readFileSync(new URL('../fixtures/healthy.json', import.meta.url), 'utf8'))
      .key.copies;
    barCounts.forEach(({ member, versions }, index) => {
      check(
        rows[index + 1].startsWith(member) &&
          rows[index + 1].endsWith(versions.length === 2 ? 'A B' : 'A missing B'),
        rows.join('\n'),
      );
    });
    check(server.requests.includes('POST /healthy/ui/v1/key'), 'the key is not in the body');
    await screenshot('key');
  },

  'user text is not parsed as markup': async () => {
    await open('special-characters');
    await browser.evaluate(
      "document.querySelector('[name=key]').value = '<b>'; document.querySelector('form button').click()",
    );
    await browser.until("document.querySelector('#lookup-result pre')");
    await browser.evaluate("document.querySelectorAll('.member-name').forEach((button) => button.click())");
    await sleep(200);
    check(
      await browser.evaluate(
        "window.broken === undefined && document.querySelectorAll('img, b b, script').length === 1",
      ),
      'user text was parsed as markup',
    );
    await screenshot('special-characters');
  },

  'a hundred members render within the element and time limits': async () => {
    await open('hundred');
    await screenshot('hundred');
    const durations = [];
    const overview = lastOverview('hundred');
    for (let round = 0; round < 5; round += 1) {
      // A different member each round forces a redraw of the ring.
      for (const status of overview.answers) status.unreached = [[round * 3, 'connection refused']];
      server.overrides.set('hundred', overview);
      await waitForHeadline(overview.members[round * 3].id);
      durations.push(await browser.evaluate("performance.getEntriesByName('update')[0].duration"));
    }
    const median = durations.sort((a, b) => a - b)[2];
    await browser.evaluate("document.querySelectorAll('.zone button').forEach((button) => button.click())");
    const elements = await browser.evaluate("document.querySelectorAll('*').length");
    check(elements < ELEMENTS_MAX, `${elements} elements with all members shown`);
    check(median < UPDATE_MS_MAX, `an update takes ${median} ms`);
    return `${elements} elements with all members shown, an update in ${median.toFixed(0)} ms`;
  },

  'no fixture scrolls horizontally on a phone': async () => {
    for (const name of fixtures()) {
      await open(name, { width: 360, height: 740 });
      const width = await browser.evaluate('document.documentElement.scrollWidth');
      check(width <= 360, `${name} is ${width} px wide`);
    }
    for (const name of ['healthy', 'zone-gone']) {
      await open(name, { width: 390, height: 844 });
      await lookUp('cart');
      await waitForText('summary', 'up to date');
      await waitForText('bucket-rows', 'carts');
      await screenshot(`${name}-phone`);
    }
  },

  'the page renders in grayscale': async () => {
    await browser.send('Emulation.setEmulatedVisionDeficiency', { type: 'achromatopsia' });
    await open('zone-gone');
    await screenshot('zone-gone-gray');
    await open('recovering');
    await screenshot('recovering-gray');
    await browser.send('Emulation.setEmulatedVisionDeficiency', { type: 'none' });
  },

  'a hidden tab does not poll': async () => {
    await open('healthy');
    const hide = (hidden) =>
      browser.evaluate(
        `Object.defineProperty(document, 'hidden', { value: ${hidden}, configurable: true });` +
          "document.dispatchEvent(new Event('visibilitychange'))",
      );
    await browser.until("document.querySelector('#bucket-rows tr') && document.querySelector('#top .key')");
    await hide(true);
    const before = server.requests.length;
    await sleep(3000);
    check(server.requests.length === before, 'polling continues');
    await hide(false);
    await until(() => server.requests.length > before, 'polling to resume');
  },

  "the page's node dies, and another node takes over": async () => {
    await open('healthy');
    await browser.evaluate('window.notReloaded = true');
    await server.close();
    await waitForHeadline('demo-a-0 is not responding.');
    check(/^as of \d\d:\d\d:\d\d$/.test(await textOf('data-age')), await textOf('data-age'));
    check(
      (await textOf('command')).includes('kubectl -n shop port-forward service/demo-nodes'),
      await textOf('command'),
    );
    await screenshot('node-down', false);
    server = await serve(port);
    server.overrides.set('healthy', { ...lastOverview('healthy'), seen_by: 3 });
    await waitForHeadline('All 6 members are up.');
    check((await textOf('data-age')).includes('seen by demo-a-1'), await textOf('data-age'));
    server.overrides.set('healthy', { ...lastOverview('healthy'), cluster: 'another' });
    await waitForHeadline('This address now belongs to another cluster.');
    server.overrides.delete('healthy');
    await waitForHeadline('All 6 members are up.');
    check(await browser.evaluate('window.notReloaded'), 'the page was reloaded');
    // Discard the connection errors that the browser logged.
    browser.events = [];
  },
};

let failed = 0;
const started = Date.now();
const selected = Object.entries(tests).filter(([name]) => new RegExp(process.argv[3] ?? '').test(name));
for (const [name, test] of selected) {
  browser.events = [];
  try {
    const note = await test();
    check(browserErrors().length === 0, browserErrors().join('\n'));
    console.log(`ok    ${name}${note ? `: ${note}` : ''}`);
  } catch (error) {
    failed += 1;
    console.log(`FAIL  ${name}: ${error.message}`);
  }
  server.overrides.clear();
}
await browser.close();
await server.close();
const seconds = Math.round((Date.now() - started) / 1000);
console.log(`${selected.length - failed} passed, ${failed} failed, ${seconds} s`);
process.exitCode = failed ? 1 : 0;
