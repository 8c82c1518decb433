// Tests the page in Debian's `chromium` against a real cluster with failing nodes:
//   dynamo-local --temporary -- node node/ui/test/live.mjs SCREENSHOT_DIRECTORY
import { execFileSync } from 'node:child_process';
import { mkdirSync, readFileSync, readdirSync } from 'node:fs';
import { connect, createServer } from 'node:net';
import { join } from 'node:path';

import { Browser, until } from './browser.mjs';

const UPDATE_TIMEOUT_MS = 5000;
/** A paused process takes longer to detect, because its connections are not refused. */
const PAUSE_TIMEOUT_MS = 8000;
const STOP_TIMEOUT_MS = 3000;
/** The time for a resumed node to receive all its hints. */
const RECOVERY_TIMEOUT_MS = 60_000;

const directory = process.argv[2];
const admins = process.env.DYNAMO_ADMIN?.split(',');
if (!directory || !admins) {
  console.error('usage: dynamo-local --temporary -- node node/ui/test/live.mjs SCREENSHOT_DIRECTORY');
  process.exit(2);
}
mkdirSync(directory, { recursive: true });

/** @param {number} index @returns {number} the node's HTTP port */
const httpPort = (index) => Number(admins[index].split(':')[1]) + 1;
/** @param {string[]} args @returns {string} */
const dynamoctl = (...args) => execFileSync('dynamoctl', args, { encoding: 'utf8' });
/** @param {string} member @returns {number} its process id */
const findPid = (member) => {
  const pids = readdirSync('/proc').filter((pid) => {
    try {
      const args = readFileSync(`/proc/${pid}/cmdline`, 'utf8').split('\0');
      // Other clusters may be running on this machine.
      const isSibling = readFileSync(`/proc/${pid}/status`, 'utf8').includes(`\nPPid:\t${process.ppid}\n`);
      return isSibling && args.some((arg) => arg.endsWith(`/${member}/data`));
    } catch {
      return false;
    }
  });
  if (pids.length !== 1) throw new Error(`${member} has ${pids.length} processes`);
  return Number(pids[0]);
};
/** @param {number} pid */
const isRunning = (pid) => {
  try {
    return !/^State:\s+Z/m.test(readFileSync(`/proc/${pid}/status`, 'utf8'));
  } catch {
    return false;
  }
};

/** SIGSTOP takes effect asynchronously, in each thread. @param {number} pid */
const isFrozen = (pid) =>
  readdirSync(`/proc/${pid}/task`).every((thread) => {
    try {
      return /^State:\s+T/m.test(readFileSync(`/proc/${pid}/task/${thread}/status`, 'utf8'));
    } catch {
      return false;
    }
  });

/** Simulates `kubectl port-forward`: one address whose target node can change. */
const forward = { to: httpPort(0), open: new Set() };
const server = createServer((socket) => {
  const upstream = connect(forward.to, '127.0.0.1');
  for (const [source, destination] of [
    [socket, upstream],
    [upstream, socket],
  ]) {
    forward.open.add(source);
    source.on('error', () => destination.destroy()).on('close', () => forward.open.delete(source));
    source.pipe(destination);
  }
});
await new Promise((resolve) => {
  server.listen(0, '127.0.0.1', resolve);
});

const browser = await Browser.start();
/** @param {string} name @param {string} expression @param {number} timeout */
const expect = async (name, expression, timeout) => {
  const started = Date.now();
  await browser.until(expression, timeout);
  console.log(`ok    ${name}: ${((Date.now() - started) / 1000).toFixed(1)} s`);
  await browser.screenshot(join(directory, `live-${name.replaceAll(' ', '-')}.png`));
};
/** @param {string} expected */
const headline = (expected) =>
  `document.getElementById('headline').textContent.includes(${JSON.stringify(expected)})`;
/** @param {string} id */
const text = (id) => `document.getElementById('${id}').textContent`;
const hints = "document.querySelector('[data-tile=hints]').textContent";

let exitCode = 0;
try {
  await browser.open(`http://127.0.0.1:${server.address().port}/`);
  await browser.evaluate('window.notReloaded = true');
  await expect('all are up', headline('All 6 members are up.'), UPDATE_TIMEOUT_MS);

  for (const key of ['a', 'b', 'c']) dynamoctl('put', '--bucket', 'carts', key, 'milk');
  await expect('requests are measured', `${text('p999')}.includes('≤')`, UPDATE_TIMEOUT_MS);
  await expect('the busiest bucket is named', `${text('top-buckets')}.includes('carts')`, UPDATE_TIMEOUT_MS);
  await expect(
    'a count is allowed',
    "!document.querySelector('#count-status button').disabled",
    RECOVERY_TIMEOUT_MS,
  );
  await browser.evaluate("document.querySelector('#count-status button').click()");
  const keys = "document.querySelector('#bucket-rows [data-label=Keys]').textContent";
  await expect(
    'keys are counted',
    `${text('bucket-rows')}.startsWith('carts') && ${keys} === '3'`,
    RECOVERY_TIMEOUT_MS,
  );

  const pausedPid = findPid('node-2');
  process.kill(pausedPid, 'SIGSTOP');
  await until(() => isFrozen(pausedPid), 'node-2 to freeze');
  await expect('a member is paused', headline('node-2 is down.'), PAUSE_TIMEOUT_MS);
  await expect('its load is missing', `${text('top-missing')}.includes('node-2')`, PAUSE_TIMEOUT_MS);
  dynamoctl('bench-lite', '--put-percent', '100', '--duration', '2s', '--tasks', '4');
  await expect('hints accumulate', `/[1-9]/.test(${hints})`, UPDATE_TIMEOUT_MS);
  process.kill(pausedPid, 'SIGCONT');
  await expect(
    'the member is back',
    `${headline('All 6 members are up.')} && !/[1-9]/.test(${hints})`,
    RECOVERY_TIMEOUT_MS,
  );

  const stoppedPid = findPid('node-1');
  const started = Date.now();
  process.kill(stoppedPid, 'SIGTERM');
  await until(() => !isRunning(stoppedPid), 'node-1 to exit after SIGTERM', STOP_TIMEOUT_MS);
  console.log(`ok    a node exits with its page open: ${((Date.now() - started) / 1000).toFixed(1)} s`);
  await expect('the last state stays', headline('is not responding.'), UPDATE_TIMEOUT_MS);
  forward.to = httpPort(2);
  await expect('another node takes over', headline('node-1 is down.'), UPDATE_TIMEOUT_MS);
  if (!(await browser.evaluate('window.notReloaded'))) throw new Error('the page was reloaded');
} catch (error) {
  console.log(`FAIL  ${error.message}; page text: ${await browser.evaluate('document.body.innerText')}`);
  await browser.screenshot(join(directory, 'live-failed.png'));
  exitCode = 1;
}
await browser.close();
for (const socket of forward.open) socket.destroy();
server.close();
process.exitCode = exitCode;
