// Tests the page in Debian's `chromium`. `node run.mjs FOLDER` writes screenshots into the folder.
import { mkdirSync, readFileSync, readdirSync } from 'node:fs';
import { join } from 'node:path';

import { Browser } from './browser.mjs';
import { fixtures, serve } from './serve.mjs';

const BYTES_MAX = 60_000;
const ELEMENTS_MAX = 1500;
const UPDATE_MS_MAX = 50;
/** Until a person sees what has happened. */
const SOON_MS = 5000;

const folder = process.argv[2];
if (!folder) {
  console.error('usage: node run.mjs FOLDER-FOR-SCREENSHOTS');
  process.exit(2);
}
mkdirSync(folder, { recursive: true });
let server = await serve();
const { port } = server;
const browser = await Browser.start();

/** @param {number} ms @returns {Promise<void>} */
const sleep = (ms) =>
  new Promise((resolve) => {
    setTimeout(resolve, ms);
  });
/** @param {unknown} holds @param {string} what */
const check = (holds, what) => {
  if (!holds) throw new Error(what);
};
/** @param {string} id @returns {Promise<string>} what a person reads there */
const text = (id) => browser.evaluate(`document.getElementById('${id}').textContent`);
/** @param {string} name @param {object} [look] */
const open = async (name, look) => {
  await browser.open(`http://127.0.0.1:${port}/${name}/`, look);
  await browser.until("!document.getElementById('head').textContent.startsWith('Asking')");
};
/** @param {string} words waits until the verdict has them @param {number} [patience] */
const verdict = (words, patience = SOON_MS) => {
  return browser.until(
    `document.getElementById('head').textContent.includes(${JSON.stringify(words)})`,
    patience,
  );
};
const shoot = (name, whole) => browser.shoot(join(folder, `${name}.png`), whole);
/** @param {string} name @returns {object} */
const recorded = (name) => {
  return JSON.parse(readFileSync(new URL(`../fixtures/${name}.json`, import.meta.url), 'utf8')).cluster.at(
    -1,
  );
};
/** Errors, and what the content security policy has refused. @returns {string[]} */
const complaints = () =>
  browser.events
    .filter(({ method }) => method === 'Runtime.exceptionThrown' || method === 'Log.entryAdded')
    .map(({ params }) => JSON.stringify(params).slice(0, 300));

const tests = {
  'the files are small': async () => {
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
    await verdict('All 6 members serve.');
    const asked = browser.events
      .filter(({ method }) => method === 'Network.requestWillBeSent')
      .map(({ params }) => params.request.url);
    const others = asked.filter(
      (url) => !url.startsWith(`http://127.0.0.1:${port}/healthy/`) && !url.startsWith('data:'),
    );
    check(asked.length >= 6 && others.length === 0, `asked ${others}`);
    await shoot('healthy');
  },

  'a member that stops is named soon, and only its copies go': async () => {
    await open('healthy');
    const copies = () =>
      browser.evaluate(
        "[...document.querySelectorAll('.lanes path')].map((path) => " +
          "`${path.className.baseVal} ${path.getAttribute('d').split('M').length - 1}`).sort().join()",
      );
    check((await copies()) === 'z0 full 256,z1 full 256,z2 full 256', await copies());
    const answer = recorded('healthy');
    answer.members[1].error = 'connection refused';
    answer.answers = answer.answers
      .filter((one) => one.seen_by !== 1)
      .map((one) => ({ ...one, unreached: [[1, 'connection refused']], hints: [[1, 5, 900]] }));
    server.answer.set('healthy', answer);
    await verdict('demo-b-0 is down.');
    const held = answer.ring.primaries.filter((index) => index === 1).length;
    check(
      (await copies()) === `z0 full 256,z1 full ${256 - held},z1 none ${held},z2 full 256`,
      await copies(),
    );
    check((await text('text')).includes('25 writes wait for demo-b-0'), await text('text'));
    server.answer.delete('healthy');
    await verdict('All 6 members serve.');
  },

  'a zone that is gone, and hints that rise': async () => {
    await open('zone-gone');
    await verdict('Zone b is down.');
    await browser.until("document.querySelector('[data-tile=hints]').textContent.includes('rising')");
    await sleep(3000);
    await shoot('zone-gone');
  },

  'two members cut apart': async () => {
    await open('cut-apart');
    await verdict('demo-a-0 and demo-b-0 do not reach each other.');
    check((await browser.evaluate('document.title')).startsWith('▲'), 'the sign is another');
    await shoot('cut-apart');
  },

  'keys that cannot be read': async () => {
    await open('keys-lost');
    await verdict('Some keys in 128 of 256 partitions cannot be read now, so writes that read first fail too (blind writes succeed).');
    await shoot('keys-lost');
  },

  'the sentence of the node, and the command that helps': async () => {
    for (const name of ['waiting-for-a-person', 'keys-lost', 'zone-gone', 'healthy']) {
      await open(name);
      const { sentence, command = '' } = recorded(name).availability;
      const all = await text('text');
      const plain = (said) => said.toLowerCase().replace(/[.:]/g, '');
      check(plain(`${await text('head')} ${all}`).includes(plain(sentence)), `${name}: ${all}`);
      const shown = await browser.evaluate(
        "document.getElementById('command').hidden ? '' : document.querySelector('#command code').textContent",
      );
      check(shown === command, `${name}: ${shown}`);
      if (command) await shoot(name);
    }
  },

  'members that join': async () => {
    await open('scale-out');
    await browser.until(
      "document.querySelector('[data-tile=change]').textContent.includes('186 of 255')",
      8000,
    );
    await shoot('scale-out');
  },

  'a member that recovers, in the dark': async () => {
    await open('recovering', { dark: true });
    await verdict('demo-b-1 is recovering');
    await shoot('recovering-dark');
    await open('healthy', { dark: true });
    await shoot('healthy-dark');
  },

  'before the first ring': async () => {
    await open('no-ring');
    check((await text('command')).includes('dynamoctl bootstrap'), 'no command');
    await shoot('no-ring');
  },

  'the ring by mouse and by keyboard': async () => {
    await open('healthy');
    const box = await browser.evaluate(
      "(({ x, y, width }) => ({ x, y, width }))(document.getElementById('ring').getBoundingClientRect())",
    );
    await browser.mouse(box.x + box.width * 0.94, box.y + box.width / 2);
    await browser.until("document.querySelector('#partition h3').textContent === 'Partition 62'");
    await shoot('partition', false);
    await browser.evaluate("document.getElementById('ring').focus()");
    for (const type of ['keyDown', 'keyUp']) {
      await browser.send('Input.dispatchKeyEvent', {
        type,
        key: 'ArrowRight',
        code: 'ArrowRight',
        windowsVirtualKeyCode: 39,
      });
    }
    const said = await browser.evaluate("document.getElementById('ring').getAttribute('aria-valuetext')");
    check(said.startsWith('Partition 63: demo-a-'), said);
    await browser.until("document.getElementById('trees').textContent.includes('are equal')");
    const compare = "document.querySelector('#trees button')";
    check(await browser.evaluate(`${compare}.hidden`), 'a page that changes nothing has a button for it');
    await shoot('trees', false);
    const { x, y } = await browser.evaluate(
      "document.querySelector('.dot').getBoundingClientRect().toJSON()",
    );
    await browser.mouse(x + 5, y + 5);
    check(
      await browser.evaluate("document.querySelectorAll('.marked path').length === 1"),
      'its partitions do not light up',
    );
    await shoot('member', false);
  },

  'a page that may have copies compared': async () => {
    server.answer.set('healthy', { ...recorded('healthy'), mode: 'write' });
    await open('healthy');
    await browser.evaluate("document.getElementById('ring').focus()");
    await browser.send('Input.dispatchKeyEvent', { type: 'keyDown', key: 'End', windowsVirtualKeyCode: 35 });
    await browser.until("!document.querySelector('#trees button').hidden");
    await browser.evaluate("document.querySelector('#trees button').click()");
    await browser.until("document.getElementById('trees').textContent.includes('Compared with')");
    server.answer.delete('healthy');
  },

  'one key, two versions, a replica behind': async () => {
    await open('healthy');
    await browser.evaluate(
      "document.querySelector('[name=key]').value = 'cart'; document.querySelector('form button').click()",
    );
    await browser.until("document.querySelector('#found .gap')");
    const rows = await browser.evaluate(
      "[...document.querySelectorAll('#found tr')].map((row) => row.innerText.replace(/\\s+/g, ' '))",
    );
    const copies = JSON.parse(readFileSync(new URL('../fixtures/healthy.json', import.meta.url), 'utf8')).key
      .copies;
    copies.forEach(({ member, versions }, index) => {
      check(
        rows[index + 1].startsWith(member) &&
          rows[index + 1].endsWith(versions.length === 2 ? 'A B' : 'A lacks B'),
        rows.join('\n'),
      );
    });
    check(server.asked.includes('POST /healthy/ui/v1/key'), 'the key is not in the body');
    await shoot('key');
  },

  'what people write stays text': async () => {
    await open('odd-names');
    await browser.evaluate(
      "document.querySelector('[name=key]').value = '<b>'; document.querySelector('form button').click()",
    );
    await browser.until("document.querySelector('#found pre')");
    await browser.evaluate("document.querySelectorAll('.who').forEach((button) => button.click())");
    await sleep(200);
    check(
      await browser.evaluate(
        "window.broken === undefined && document.querySelectorAll('img, b b, script').length === 1",
      ),
      'markup',
    );
    await shoot('odd-names');
  },

  'a hundred members': async () => {
    await open('hundred');
    await shoot('hundred');
    const durations = [];
    const answer = recorded('hundred');
    for (let round = 0; round < 5; round += 1) {
      // Another member each time, so that the ring is drawn anew.
      for (const one of answer.answers) one.unreached = [[round * 3, 'connection refused']];
      server.answer.set('hundred', answer);
      await verdict(answer.members[round * 3].id);
      durations.push(await browser.evaluate("performance.getEntriesByName('update')[0].duration"));
    }
    const median = durations.sort((a, b) => a - b)[2];
    await browser.evaluate("document.querySelectorAll('.zone button').forEach((button) => button.click())");
    const elements = await browser.evaluate("document.querySelectorAll('*').length");
    check(elements < ELEMENTS_MAX, `${elements} elements with all members shown`);
    check(median < UPDATE_MS_MAX, `an update takes ${median} ms`);
    return `${elements} elements with all members shown, an update in ${median.toFixed(0)} ms`;
  },

  'on a phone nothing scrolls sideways': async () => {
    for (const name of fixtures()) {
      await open(name, { width: 360, height: 740 });
      const width = await browser.evaluate('document.documentElement.scrollWidth');
      check(width <= 360, `${name} is ${width} px wide`);
      if (['healthy', 'zone-gone'].includes(name)) await shoot(`${name}-phone`);
    }
  },

  'in grey': async () => {
    await browser.send('Emulation.setEmulatedVisionDeficiency', { type: 'achromatopsia' });
    await open('zone-gone');
    await shoot('zone-gone-grey');
    await open('recovering');
    await shoot('recovering-grey');
    await browser.send('Emulation.setEmulatedVisionDeficiency', { type: 'none' });
  },

  'a hidden tab asks nothing': async () => {
    await open('healthy');
    const hide = (hidden) =>
      browser.evaluate(
        `Object.defineProperty(document, 'hidden', { value: ${hidden}, configurable: true });` +
          "document.dispatchEvent(new Event('visibilitychange'))",
      );
    await hide(true);
    const before = server.asked.length;
    await sleep(3000);
    check(server.asked.length === before, 'it goes on asking');
    await hide(false);
    await sleep(200);
    check(server.asked.length === before + 1, 'it does not begin again');
  },

  'the node of the page dies, and another one answers': async () => {
    await open('healthy');
    await browser.evaluate('window.same = true');
    await server.close();
    await verdict('demo-a-0 does not answer any more.');
    check(/^as of \d\d:\d\d:\d\d$/.test(await text('seen')), await text('seen'));
    check(
      (await text('command')).includes('kubectl -n shop port-forward service/demo-nodes'),
      await text('command'),
    );
    await shoot('node-gone', false);
    server = await serve(port);
    server.answer.set('healthy', { ...recorded('healthy'), seen_by: 3 });
    await verdict('All 6 members serve.');
    check((await text('seen')).includes('seen by demo-a-1'), await text('seen'));
    server.answer.set('healthy', { ...recorded('healthy'), cluster: 'another' });
    await verdict('A node of another cluster answers here now.');
    server.answer.delete('healthy');
    await verdict('All 6 members serve.');
    check(await browser.evaluate('window.same'), 'the page was loaded again');
    // What the browser says about a server that is gone.
    browser.events = [];
  },
};

let failed = 0;
const began = Date.now();
for (const [name, test] of Object.entries(tests)) {
  try {
    const note = await test();
    check(complaints().length === 0, complaints().join('\n'));
    console.log(`ok    ${name}${note ? `: ${note}` : ''}`);
  } catch (error) {
    failed += 1;
    console.log(`FAIL  ${name}: ${error.message}`);
  }
}
await browser.close();
await server.close();
const seconds = Math.round((Date.now() - began) / 1000);
console.log(`${Object.keys(tests).length - failed} passed, ${failed} failed, ${seconds} s`);
process.exitCode = failed ? 1 : 0;
