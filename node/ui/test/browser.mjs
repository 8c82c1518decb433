// Drives headless Chromium through the DevTools protocol over two pipes, which needs no npm packages.
import { spawn } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

const TIMEOUT_MS = 20_000;

/**
 * Polls a condition until it holds.
 * @param {() => unknown} condition @param {string} description @param {number} [timeout] in milliseconds
 */
export const until = async (condition, description, timeout = TIMEOUT_MS) => {
  const deadline = Date.now() + timeout;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error(`timed out waiting for ${description}`);
    await sleep(20);
  }
};

export class Browser {
  /** @returns {Promise<Browser>} */
  static async start() {
    const browser = new Browser();
    browser.profileDir = mkdtempSync(join(tmpdir(), 'dynamo-page.'));
    browser.process = spawn(
      'chromium',
      [
        '--headless=new',
        '--remote-debugging-pipe',
        // Chromium cannot use its sandbox as root.
        ...(process.getuid?.() === 0 ? ['--no-sandbox'] : []),
        '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1',
        '--disable-quic',
        '--disable-gpu',
        '--hide-scrollbars',
        '--no-first-run',
        '--disable-background-networking',
        '--disable-component-update',
        '--disable-sync',
        `--user-data-dir=${browser.profileDir}`,
        'about:blank',
      ],
      { stdio: ['ignore', 'ignore', 'ignore', 'pipe', 'pipe'] },
    );
    browser.process.on('error', (error) => {
      console.error(`cannot start chromium: ${error.message}. Install it: apt-get install chromium`);
      process.exit(2);
    });
    browser.pendingCalls = new Map();
    browser.events = [];
    browser.lastId = 0;
    let buffered = '';
    browser.process.stdio[4].setEncoding('utf8').on('data', (data) => {
      const messages = (buffered + data).split('\0');
      buffered = messages.pop();
      for (const message of messages) browser.onMessage(JSON.parse(message));
    });
    const { targetId } = await browser.send('Target.createTarget', { url: 'about:blank' });
    browser.session = (await browser.send('Target.attachToTarget', { targetId, flatten: true })).sessionId;
    for (const domain of ['Page', 'Runtime', 'Network', 'Performance', 'Log'])
      await browser.send(`${domain}.enable`);
    return browser;
  }

  onMessage({ id, result, error, method, params }) {
    if (id === undefined) {
      this.events.push({ method, params });
      return;
    }
    const { resolve, reject } = this.pendingCalls.get(id);
    this.pendingCalls.delete(id);
    if (error) reject(new Error(error.message));
    else resolve(result);
  }

  /** @param {string} method @param {object} [params] @returns {Promise<any>} */
  send(method, params = {}) {
    this.lastId += 1;
    const id = this.lastId;
    this.process.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId: this.session })}\0`);
    const call = Promise.withResolvers();
    this.pendingCalls.set(id, call);
    return call.promise;
  }

  /** @param {string} expression @returns {Promise<any>} its value in the page */
  async evaluate(expression) {
    const { result, exceptionDetails } = await this.send('Runtime.evaluate', {
      expression,
      awaitPromise: true,
      returnByValue: true,
    });
    if (exceptionDetails) throw new Error(exceptionDetails.exception?.description ?? exceptionDetails.text);
    return result.value;
  }

  /** @param {string} expression polled until it is truthy @param {number} [timeout] in milliseconds */
  until(expression, timeout) {
    return until(() => this.evaluate(`Boolean(${expression})`).catch(() => false), expression, timeout);
  }

  /** @param {string} url @param {{width?: number, height?: number, dark?: boolean}} [options] */
  async open(url, { width = 1280, height = 900, dark = false } = {}) {
    await this.send('Emulation.setDeviceMetricsOverride', {
      width,
      height,
      deviceScaleFactor: width < 500 ? 2 : 1,
      mobile: width < 500,
    });
    await this.send('Emulation.setEmulatedMedia', {
      features: [
        { name: 'prefers-color-scheme', value: dark ? 'dark' : 'light' },
        { name: 'prefers-reduced-motion', value: 'reduce' },
      ],
    });
    this.events = [];
    await this.send('Page.navigate', { url });
    await this.until(`location.href === ${JSON.stringify(url)} && document.readyState === 'complete'`);
  }

  /** @param {string} file @param {boolean} [isFullPage] captures the full page, not only the viewport */
  async screenshot(file, isFullPage = true) {
    const {
      cssContentSize: { width, height },
    } = await this.send('Page.getLayoutMetrics');
    const clip = isFullPage
      ? { clip: { x: 0, y: 0, width, height, scale: 1 }, captureBeyondViewport: true }
      : {};
    const { data } = await this.send('Page.captureScreenshot', { format: 'png', ...clip });
    writeFileSync(file, Buffer.from(data, 'base64'));
  }

  /** @param {number} x @param {number} y @param {'mouseMoved' | 'mousePressed' | 'mouseReleased'} [type] */
  async mouse(x, y, type = 'mouseMoved') {
    await this.send('Input.dispatchMouseEvent', {
      type,
      x,
      y,
      button: type === 'mouseMoved' ? 'none' : 'left',
      clickCount: 1,
    });
  }

  async close() {
    const exited = new Promise((resolve) => {
      this.process.on('exit', resolve);
    });
    this.session = undefined;
    this.send('Browser.close').catch(() => {});
    const timer = setTimeout(() => this.process.kill('SIGKILL'), 5000);
    await exited;
    clearTimeout(timer);
    rmSync(this.profileDir, { recursive: true, force: true });
  }
}
